"""Prompt logprobs and top-p nuclei in the SGLang API: request fields, validation and `meta_info` entries.

A token's *nucleus* is the set of tokens that remained after top-k and top-p filtering when it was sampled.
"""

from __future__ import annotations

from array import array
from base64 import b64encode
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Any, Literal

import orjson
from pydantic import Field

from megatron_rollout.http.errors import bad_field
from megatron_rollout.http.protocol import RequestModel, json_logprob
from megatron_rollout.http.tokenization import TokenText
from megatron_rollout.types import GenerationOutput, PromptScoring

#: (token id, logprob) pairs of one position.
Row = Iterable[tuple[int, float | None]]


class LogprobFields(RequestModel):
    """The fields of `/generate` that ask for logprobs.

    Attributes:
        logprob_start_len: The first prompt position to report, or -1 for none. As in SGLang, its own entry is null.
        token_ids_logprob: Tokens to score at every reported prompt position.
        token_ids_logprob_positions: Miles' alternative: a list of tokens for each position of the prompt.
        return_flat_raw_top_logprobs: Report the prompt's top logprobs as flat arrays, with `..._b64` in base64.
        return_sampling_mask: Report each generated token's nucleus and its logprob within it.
        sampling_logprobs_mode: Report only that logprob.
    """

    return_logprob: bool = False
    logprob_start_len: int = -1
    top_logprobs_num: int = 0
    token_ids_logprob: list[int] = Field(default_factory=list)
    token_ids_logprob_positions: list[list[int]] = Field(default_factory=list)
    return_text_in_logprobs: bool = False
    return_flat_raw_top_logprobs: bool = False
    return_flat_raw_top_logprobs_b64: bool = False
    return_sampling_mask: bool = False
    sampling_logprobs_mode: Literal["selected"] | None = None


def prompt_scoring(asked: LogprobFields, length: int, vocab_size: int, max_new_tokens: int) -> PromptScoring | None:
    """Return what to compute for a prompt of `length` tokens, if anything. Raises RequestError 400 naming the field."""
    if not 0 <= asked.top_logprobs_num <= vocab_size:
        problem = "is negative" if asked.top_logprobs_num < 0 else f"is more than the vocabulary of {vocab_size}"
        raise bad_field("top_logprobs_num", f"{asked.top_logprobs_num} {problem}")
    if not -1 <= asked.logprob_start_len <= length:
        raise bad_field("logprob_start_len", f"{asked.logprob_start_len} is outside the prompt of {length} tokens")
    if asked.return_flat_raw_top_logprobs_b64 and not asked.return_flat_raw_top_logprobs:
        raise bad_field("return_flat_raw_top_logprobs_b64", "needs return_flat_raw_top_logprobs")
    field, rows = "token_ids_logprob_positions", asked.token_ids_logprob_positions
    if rows and len(rows) != length:
        raise bad_field(field, f"has {len(rows)} lists for a prompt of {length} tokens; give one per token")
    if asked.token_ids_logprob:
        if rows:
            raise bad_field(field, "cannot be combined with token_ids_logprob")
        field, rows = "token_ids_logprob", [asked.token_ids_logprob]
        if max_new_tokens:
            raise bad_field(field, "is not supported for generated tokens; set max_new_tokens to 0")
    if not (asked.return_logprob and 0 <= asked.logprob_start_len < length):
        if rows:
            raise bad_field(field, "needs return_logprob and a logprob_start_len inside the prompt")
        return None
    scoring = PromptScoring(asked.logprob_start_len + 1, asked.top_logprobs_num, tuple(map(tuple, rows)))
    try:
        scoring.check(length, vocab_size)
    except ValueError as error:
        raise bad_field(field, str(error)) from None
    return scoring


def entries(row: Row, texts: TokenText | None) -> list[tuple[float | None, int, str | None]]:
    """Format pairs as SGLang's `[logprob, token id, text or null]`."""
    return [(logprob, token, None if texts is None else texts.text(token)) for token, logprob in row]


def top_rows(output: GenerationOutput, top_k: int) -> Iterator[Row]:
    """Yield the most likely tokens of each scored prompt position."""
    ids, logprobs = array("i", output.prompt_top_ids), array("f", output.prompt_top_logprobs)
    for start in range(0, len(ids), top_k):
        yield zip(ids[start : start + top_k], map(json_logprob, logprobs[start : start + top_k]), strict=True)


def _chosen_rows(output: GenerationOutput, scoring: PromptScoring) -> Iterator[Row]:
    logprobs, start = array("f", output.prompt_chosen_logprobs), 0
    for position in range(scoring.start, len(output.prompt_ids)):
        ids = scoring.token_ids_at(position)
        yield zip(ids, map(json_logprob, logprobs[start : start + len(ids)]), strict=True)
        start += len(ids)


def prompt_fields(
    output: GenerationOutput, scoring: PromptScoring, asked: LogprobFields, texts: TokenText | None
) -> dict[str, Any]:
    """Return the `input_*` fields. They are empty if the prompt was not scored, as after an early abort."""
    scored = output.prompt_logprobs is not None

    def table(rows: Iterable[Row]) -> list[Any]:
        # Each row is serialized at once: as Python objects, a large table would take several times the memory.
        return [None, *(orjson.Fragment(orjson.dumps(entries(row, texts)).decode()) for row in rows)] if scored else []

    fields: dict[str, Any] = {"input_token_logprobs": []}
    if output.prompt_logprobs is not None:
        own = [None, *map(json_logprob, output.prompt_logprobs[scoring.start :])]
        fields["input_token_logprobs"] = entries(zip(output.prompt_ids[scoring.start - 1 :], own, strict=True), texts)
    if top_k := asked.top_logprobs_num:
        if asked.return_flat_raw_top_logprobs:
            fields |= _flat_top_fields(output, top_k, base64=asked.return_flat_raw_top_logprobs_b64)
        else:
            fields["input_top_logprobs"] = table(top_rows(output, top_k))
    if scoring.token_ids:
        fields["input_token_ids_logprobs"] = table(_chosen_rows(output, scoring))
        fields["output_token_ids_logprobs"] = []
    return fields


def _flat_top_fields(output: GenerationOutput, top_k: int, *, base64: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "input_top_logprobs_shape": [len(output.prompt_top_ids) // (4 * top_k), top_k],
        "input_top_logprobs_null_prefix": int(output.prompt_logprobs is not None),
    }
    for name, dtype, typecode, data in (
        ("input_top_logprobs_idx_flat", "int32", "i", output.prompt_top_ids),
        ("input_top_logprobs_val_flat", "float32", "f", output.prompt_top_logprobs),
    ):
        if base64:
            fields |= {f"{name}_b64": b64encode(data).decode(), f"{name}_b64_dtype": dtype}
        else:
            fields[name] = array(typecode, data).tolist()
    return fields


def top_p_fields(nuclei: list[bytes]) -> dict[str, str]:
    """Return nuclei in slime's format: all ids end to end, and n + 1 offsets, both as base64 of int32."""
    offsets = array("i", accumulate((len(nucleus) // 4 for nucleus in nuclei), initial=0))
    return {"top_p_token_ids": b64encode(b"".join(nuclei)).decode(), "top_p_token_offsets": b64encode(offsets).decode()}


def sampling_mask_fields(nuclei: list[bytes]) -> dict[str, Any]:
    """Return nuclei in SGLang's format, as a list of ids per token."""
    masks = [array("i", nucleus).tolist() for nucleus in nuclei]
    return {"output_token_sampling_mask": masks, "output_token_sampling_mask_length": len(masks)}
