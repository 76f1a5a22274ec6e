"""The `logprobs` object of `/v1/completions`, which names tokens by their text and locates them in the returned text."""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from typing import Any

from megatron_rollout.http.calls import Sample
from megatron_rollout.http.encoding import Rows
from megatron_rollout.http.logprobs import Row, top_rows
from megatron_rollout.http.protocol import json_logprob
from megatron_rollout.http.tokenization import TokenText, shown_ids


def completion_logprobs(tokens: TokenText, sample: Sample, top_k: int, echo: str | None) -> dict[str, Any]:
    """Build the columns for the tokens that have not been sent yet. With `echo`, the prompt's text, they begin with its."""
    start, hidden = sample.sent_tokens, tokens.special if sample.shown.skip_special_tokens else frozenset()
    ids, logprobs = sample.ids[start:], sample.logprobs[start:]
    tops: Iterable[Row] = sample.top_pairs(start)
    has_tops = len(sample.tops) > start
    if sample.decoder is None and sample.output is not None:
        shown = shown_ids(ids, sample.output.matched_stop, sample.shown)
        sample.offsets = chain(_offsets(_decoded_bytes(tokens, shown, hidden)), [len(sample.text)])
    elif sample.offsets is None:  # A stream continues them in each event.
        sample.offsets = _offsets(_streamed_bytes(tokens, sample.ids, hidden.__contains__))
    offsets: Iterable[int] = islice(sample.offsets, len(ids))
    if sample.output is not None:  # The text may have been cut at a stop.
        offsets = (len(echo or "") + min(offset, len(sample.text)) for offset in offsets)
    if sample.output is not None and echo is not None:
        prompt_ids = sample.request.prompt_ids
        ids = [*prompt_ids, *ids]
        logprobs = [*map(json_logprob, sample.output.prompt_logprobs or [None] * len(prompt_ids)), *logprobs]
        tops = chain([()], top_rows(sample.output, top_k), tops)
        has_tops = bool(top_k)
        prompt_offsets = _offsets(_decoded_bytes(tokens, prompt_ids, hidden))
        offsets = chain((min(offset, len(echo)) for offset in prompt_offsets), offsets)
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


def _streamed_bytes(tokens: TokenText, ids: Iterable[int], is_omitted: Callable[[int], bool]) -> Iterator[bytes]:
    """Yield the bytes that each token adds to the text of a stream. `ids` may grow meanwhile."""
    begun = False
    for token in ids:
        if is_omitted(token):
            yield b""
        else:
            yield tokens.utf8(token) if begun else tokens.utf8(token, first=True)
            begun = True


def _decoded_bytes(tokens: TokenText, ids: Sequence[int], hidden: frozenset[int]) -> Iterator[bytes]:
    """Yield the bytes that each token adds to the text that the tokenizer decodes from all of `ids`.

    SentencePiece replaces every byte in a run of byte tokens that is not valid UTF-8, even those of whole characters.
    """

    def is_omitted(token: int) -> bool:
        return token in hidden or not tokens.utf8(token)  # A model has more token ids than its tokenizer.

    pairs = zip(ids, _streamed_bytes(tokens, ids, is_omitted), strict=True)
    for is_run, group in groupby(pairs, lambda pair: is_omitted(pair[0]) or tokens.is_fallback(pair[0])):
        if not is_run:
            yield from (data for _, data in group)
            continue
        run, pieces = zip(*group, strict=True)
        try:
            b"".join(pieces).decode()
        except UnicodeDecodeError:
            pieces = tuple(b"" if is_omitted(token) else "\ufffd".encode() for token in run)
        yield from pieces


def _offsets(pieces: Iterable[bytes]) -> Iterator[int]:
    """Yield for each token's bytes the index of the character that holds the first of them."""
    length, incomplete = 0, b""
    for data in pieces:
        # Unless the token continues an incomplete character, that becomes a replacement character before it.
        yield length + (len((incomplete + data[:1]).decode(errors="replace")) - 1 if incomplete else 0)
        data = incomplete + data
        text, used = codecs.utf_8_decode(data, "replace", False)
        length, incomplete = length + len(text), data[used:]
