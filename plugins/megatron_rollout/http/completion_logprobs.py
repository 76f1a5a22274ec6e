"""The `logprobs` object of `/v1/completions`, which names tokens by their text and locates them in the returned text."""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from megatron_rollout.http.calls import Sample
from megatron_rollout.http.encoding import Rows
from megatron_rollout.http.logprobs import Row, top_rows
from megatron_rollout.http.protocol import json_logprob
from megatron_rollout.http.tokenization import TokenText


def completion_logprobs(tokens: TokenText, sample: Sample, top_k: int, echo: str | None) -> dict[str, Any]:
    """Build the columns for the tokens that have not been sent yet. With `echo`, the prompt's text, they begin with its."""
    start, hidden = sample.sent_tokens, tokens.special if sample.shown.skip_special_tokens else frozenset()
    ids, logprobs = sample.ids[start:], sample.logprobs[start:]
    tops: Iterable[Row] = sample.tops[start:]
    has_tops = bool(tops)
    sample.offsets = sample.offsets or _offsets(tokens, sample.ids, hidden)  # A stream continues them in each event.
    offsets: Iterable[int] = islice(sample.offsets, len(ids))
    if sample.output is not None:  # The text may have been cut at a stop.
        offsets = (len(echo or "") + min(offset, len(sample.text)) for offset in offsets)
    if sample.output is not None and echo is not None:
        prompt_ids = sample.request.prompt_ids
        ids = [*prompt_ids, *ids]
        logprobs = [*map(json_logprob, sample.output.prompt_logprobs or [None] * len(prompt_ids)), *logprobs]
        tops = chain([()], top_rows(sample.output, top_k), tops)
        has_tops = bool(top_k)
        offsets = chain((min(offset, len(echo)) for offset in _offsets(tokens, prompt_ids, hidden)), offsets)
    rows = zip(ids, logprobs, tops, strict=False)
    tables = Rows(None if logprob is None else _table(tokens, token, logprob, top) for token, logprob, top in rows)
    return {
        "tokens": Rows(map(tokens.name, ids)),
        "token_logprobs": logprobs,
        "top_logprobs": tables if has_tops else None,
        "text_offset": Rows(offsets),
    }


def _table(tokens: TokenText, token: int, logprob: float, top: Row) -> dict[str, float | None]:
    """Return the logprobs of one position by name. A candidate whose name is taken is named by its id."""
    table: dict[str, float | None] = {}
    sampled = tokens.name(token)
    for candidate, value in top:
        name = tokens.name(candidate)
        is_taken = name in table or (name == sampled and candidate != token)
        table[f"token_id:{candidate}" if is_taken else name] = value
    table[sampled] = logprob
    return table


def _offsets(tokens: TokenText, ids: Iterable[int], hidden: frozenset[int]) -> Iterator[int]:
    """Yield for each token the index of the character that holds its first byte. `ids` may grow meanwhile."""
    length, incomplete, begun = 0, b"", False
    for token in ids:
        data = b""
        if token not in hidden:
            data = tokens.utf8(token) if begun else tokens.utf8(token, first=True)
            begun = True
        # Unless the token continues an incomplete character, that becomes a replacement character before it.
        yield length + (len((incomplete + data[:1]).decode(errors="replace")) - 1 if incomplete else 0)
        data = incomplete + data
        text, used = codecs.utf_8_decode(data, "replace", False)
        length, incomplete = length + len(text), data[used:]
