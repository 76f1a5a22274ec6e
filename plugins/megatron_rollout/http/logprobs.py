"""Logprobs and top-p nuclei in the SGLang API: request fields, validation and `meta_info` entries.

A token's *nucleus* is the set of tokens from which it was drawn, after top-k, top-p, min-p and any grammar. The
fields are `Rows` and `Base64`, which are formatted while the reply is sent.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, repeat
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import AfterValidator, Field

from megatron_rollout.http.calls import Sample
from megatron_rollout.http.encoding import Base64, Rows, joined, packed
from megatron_rollout.http.errors import bad_field
from megatron_rollout.http.protocol import RequestModel, json_logprob
from megatron_rollout.http.tokenization import TokenText
from megatron_rollout.types import GenerationOutput, PromptScoring

#: (token id, logprob) pairs of one position.
Row = Iterable[tuple[int, float | None]]
#: The prompts of a batch can share a tuple without copying it.
_TokenIds = Annotated[list[int], AfterValidator(tuple)]


class SamplerFields(RequestModel):
    """The fields of `/generate` and chat requests that ask for the distribution from which each token was sampled.

    Attributes:
        return_sampling_mask: Report each generated token's nucleus and its logprob within it.
        sampling_logprobs_mode: With "support", report the logprobs of the whole nucleus.
        return_flat_raw_sampling_mask: Report the nuclei as flat arrays, which `..._b64` encodes in base64.
        return_flat_raw_output_top_logprobs: Report the response's top logprobs as flat arrays.
        return_flat_raw_top_logprobs_b64: Report flat top logprobs in base64.
    """

    return_sampling_mask: bool = False
    sampling_logprobs_mode: Literal["selected", "support"] | None = None
    return_flat_raw_sampling_mask: bool = False
    return_flat_raw_sampling_mask_b64: bool = False
    return_flat_raw_output_top_logprobs: bool = False
    return_flat_raw_top_logprobs_b64: bool = False

    @property
    def wants_mask(self) -> bool:
        return (
            self.return_sampling_mask or self.return_flat_raw_sampling_mask or self.sampling_logprobs_mode == "support"
        )


class LogprobFields(SamplerFields):
    """The fields of `/generate` that ask for logprobs.

    Attributes:
        logprob_start_len: The first prompt position to report, or -1 for none. As in SGLang, its own entry is null.
        token_ids_logprob: Tokens to score at every reported prompt position.
        token_ids_logprob_positions: Miles' alternative: a list of tokens for each position of the prompt.
        return_flat_raw_top_logprobs: Report the prompt's top logprobs as flat arrays.
    """

    return_logprob: bool = False
    logprob_start_len: int = -1
    top_logprobs_num: int = 0
    token_ids_logprob: _TokenIds = Field(default_factory=list)
    token_ids_logprob_positions: list[_TokenIds] = Field(default_factory=list)
    return_text_in_logprobs: bool = False
    return_flat_raw_top_logprobs: bool = False


def logprob_counts(asked: LogprobFields, length: int, vocab_size: int) -> dict[str, int]:
    """Count the logprobs requested for a prompt of `length` tokens, as keyword arguments for `CallSize.add`.

    This runs before the fields are validated, so it tolerates invalid values.
    """
    if not asked.return_logprob:
        return dict(top_k=0, scored=0)
    scored = length - asked.logprob_start_len - 1 if 0 <= asked.logprob_start_len < length else 0
    chosen = len(asked.token_ids_logprob) * max(scored, 1)
    if len(asked.token_ids_logprob_positions) == length:
        chosen += sum(map(len, asked.token_ids_logprob_positions))
    top_k = asked.top_logprobs_num if 0 <= asked.top_logprobs_num <= vocab_size else 0
    return dict(top_k=top_k, scored=scored, chosen=chosen)


def prompt_scoring(
    asked: LogprobFields, length: int, vocab_size: int, max_new_tokens: int, *, use_temperature: bool
) -> PromptScoring | None:
    """Return which logprobs to compute for a prompt of `length` tokens, or None if none are requested.

    Raises RequestError 400, naming the field, if the request's logprob fields are invalid.
    """
    if not 0 <= asked.top_logprobs_num <= vocab_size:
        problem = "is negative" if asked.top_logprobs_num < 0 else f"is more than the vocabulary of {vocab_size}"
        raise bad_field("top_logprobs_num", f"{asked.top_logprobs_num} {problem}")
    if not -1 <= asked.logprob_start_len <= length:
        raise bad_field("logprob_start_len", f"{asked.logprob_start_len} is outside the prompt of {length} tokens")
    flat = asked.return_flat_raw_top_logprobs or asked.return_flat_raw_output_top_logprobs
    if asked.return_flat_raw_top_logprobs_b64 and not flat:
        raise bad_field(
            "return_flat_raw_top_logprobs_b64", "needs return_flat_raw_top_logprobs or ..._output_top_logprobs"
        )
    if asked.return_flat_raw_sampling_mask_b64 and not asked.return_flat_raw_sampling_mask:
        raise bad_field("return_flat_raw_sampling_mask_b64", "needs return_flat_raw_sampling_mask")
    if asked.return_flat_raw_output_top_logprobs and not (asked.return_logprob and asked.top_logprobs_num):
        raise bad_field("return_flat_raw_output_top_logprobs", "needs return_logprob and top_logprobs_num")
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
    scoring = PromptScoring(
        asked.logprob_start_len + 1, asked.top_logprobs_num, tuple(map(tuple, rows)), use_temperature
    )
    try:
        scoring.check(length, vocab_size)
    except ValueError as error:
        raise bad_field(field, str(error)) from None
    return scoring


def logprob_fields(
    sample: Sample, asked: LogprobFields, tokens: TokenText, *, top_p_ids: bool, score_centering: bool = False
) -> dict[str, Any]:
    """Return the fields of a sample's `meta_info` that hold its logprobs and its top-p token sets (nuclei).

    `top_p_ids` adds the nuclei in slime's format, and with `score_centering` top logprobs have slime's format too.
    """
    fields: dict[str, Any] = {}
    output = sample.output
    sampling = sample.request.sampling
    logprobs: Sequence[float | None] = sample.logprobs
    if top_p_ids:
        fields |= lazy_top_p_fields(sample.nuclei)
        logprobs = sample.nucleus_logprobs  # slime's trainer renormalizes over the nucleus too.
        if output is not None and sampling.return_nucleus_distribution:
            fields["top_p_log_probs"] = Base64(joined(output.nucleus_distributions))
    if asked.return_flat_raw_sampling_mask or asked.sampling_logprobs_mode == "support":
        fields |= {} if output is None else _final_mask_fields(output, asked)
    elif asked.return_sampling_mask or asked.sampling_logprobs_mode:
        fields |= lazy_sampling_mask_fields(sample.nuclei) if asked.return_sampling_mask else {}
        fields["output_token_sampling_logprobs"] = sample.nucleus_logprobs
    if not asked.return_logprob:
        return fields
    texts = tokens if asked.return_text_in_logprobs else None
    fields |= _per_token(
        sample, "output_token_logprobs", lambda start: _long_entries(sample.ids[start:], logprobs[start:], texts)
    )
    fields["output_token_logprobs_length"] = len(sample.ids)
    flat = asked.return_flat_raw_output_top_logprobs or (score_centering and not asked.return_text_in_logprobs)
    if asked.top_logprobs_num and flat:
        fields |= {} if output is None else _packed_top_fields(output, asked)
    elif asked.top_logprobs_num:
        fields |= _per_token(
            sample, "output_top_logprobs", lambda start: (entries(top, texts) for top in sample.top_pairs(start))
        )
    if output is not None:
        fields |= lazy_prompt_fields(output, sampling.prompt_scoring, asked, texts)
    return fields


def _per_token(sample: Sample, field: str, rows_from: Callable[[int], Iterable[Any]]) -> dict[str, Rows]:
    """Return a field with an item for each generated token. `rows_from(start)` returns those from `start` on."""
    if sample.repeated is None:
        return {field: Rows(rows_from(0))}
    return {field: sample.repeated[field].grow(len(sample.ids), rows_from)}


def entries(row: Row, texts: TokenText | None) -> list[tuple[float | None, int, str | None]]:
    """Format (token id, logprob) pairs as SGLang's `[logprob, token id, text or null]` entries."""
    return [(logprob, token, None if texts is None else texts.text(token)) for token, logprob in row]


def _long_entries(ids: Sequence[int], logprobs: Iterable[float | None], texts: TokenText | None) -> Iterator[Any]:
    """Lazily format a prompt's or a response's tokens as SGLang's `[logprob, token id, text or null]` entries.

    Without `texts`, no Python code runs per token.
    """
    return zip(logprobs, ids, repeat(None, len(ids)) if texts is None else map(texts.text, ids), strict=True)


def top_rows(output: GenerationOutput, top_k: int) -> Iterator[Row]:
    """Yield the most likely tokens of each scored prompt position."""
    ids, logprobs = memoryview(output.prompt_top_ids).cast("i"), memoryview(output.prompt_top_logprobs).cast("f")
    for start in range(0, len(ids), top_k):
        yield zip(ids[start : start + top_k], map(json_logprob, logprobs[start : start + top_k]), strict=True)


def _chosen_rows(output: GenerationOutput, scoring: PromptScoring) -> Iterator[Row]:
    logprobs, start = memoryview(output.prompt_chosen_logprobs).cast("f"), 0
    for position in range(scoring.start, len(output.prompt_ids)):
        ids = scoring.token_ids_at(position)
        yield zip(ids, map(json_logprob, logprobs[start : start + len(ids)]), strict=True)
        start += len(ids)


def lazy_prompt_fields(
    output: GenerationOutput, scoring: PromptScoring, asked: LogprobFields, texts: TokenText | None
) -> dict[str, Any]:
    """Return the prompt's logprobs as SGLang's `input_*` fields. They are empty if the prompt was never scored.

    That happens after an early abort, for example.
    """
    scored = output.prompt_logprobs is not None

    def table(rows: Iterable[Row]) -> Rows:
        return Rows(chain([None], (entries(row, texts) for row in rows)) if scored else ())

    fields: dict[str, Any] = {"input_token_logprobs": []}
    if output.prompt_logprobs is not None:
        prompt_logprobs = chain([None], map(json_logprob, output.prompt_logprobs[scoring.start :]))
        ids = output.prompt_ids[scoring.start - 1 :]
        fields["input_token_logprobs"] = Rows(_long_entries(ids, prompt_logprobs, texts))
    if top_k := asked.top_logprobs_num:
        if asked.return_flat_raw_top_logprobs:
            flat = [output.prompt_top_ids], [output.prompt_top_logprobs]
            shape = len(output.prompt_top_ids) // (4 * top_k), top_k
            fields |= _flat_table("input", *flat, shape, int(scored), asked.return_flat_raw_top_logprobs_b64)
        else:
            fields["input_top_logprobs"] = table(top_rows(output, top_k))
    if scoring.token_ids:
        fields["input_token_ids_logprobs"] = table(_chosen_rows(output, scoring))
        fields["output_token_ids_logprobs"] = []
    return fields


def _flat_array(name: str, typecode: Literal["i", "f"], parts: Iterable[bytes], base64: bool) -> dict[str, Any]:
    """Format int32 ("i") or float32 ("f") values as a list, or as base64 with their type."""
    if not base64:
        return {name: Rows(chain.from_iterable(memoryview(part).cast(typecode) for part in parts))}
    return {f"{name}_b64": Base64(parts), f"{name}_b64_dtype": "int32" if typecode == "i" else "float32"}


def _flat_table(
    side: str, ids: Iterable[bytes], logprobs: Iterable[bytes], shape: tuple[int, int], nulls: int, base64: bool
) -> dict[str, Any]:
    return {
        f"{side}_top_logprobs_shape": shape,
        f"{side}_top_logprobs_null_prefix": nulls,
        **_flat_array(f"{side}_top_logprobs_idx_flat", "i", ids, base64),
        **_flat_array(f"{side}_top_logprobs_val_flat", "f", logprobs, base64),
    }


def _packed_top_fields(output: GenerationOutput, asked: LogprobFields) -> dict[str, Any]:
    """Return the `meta_info` fields with a response's top logprobs as packed arrays.

    They have SGLang's flat format if the request asks for it, and slime's format otherwise.
    """
    rows, top_k = output.packed_top_logprobs, asked.top_logprobs_num
    if not asked.return_flat_raw_output_top_logprobs:
        return lazy_top_k_fields(rows, top_k)
    ids, logprobs = (_column(rows, top_k, column) for column in range(2))
    return _flat_table("output", ids, logprobs, (len(rows), top_k), 0, asked.return_flat_raw_top_logprobs_b64)


def lazy_top_k_fields(rows: Sequence[bytes], top_k: int) -> dict[str, Any]:
    """Return packed top logprobs in slime's format: the ids and the logprobs as base64 of two arrays, and their shape."""
    return {
        "output_topk_token_ids": Base64(_column(rows, top_k, 0)),
        "output_topk_log_probs": Base64(_column(rows, top_k, 1)),
        "output_topk_shape": (len(rows), top_k),
    }


def _column(rows: Sequence[bytes], top_k: int, column: int) -> Iterator[bytes]:
    """Yield the ids (column 0) or the logprobs (column 1) of packed rows, in pieces that `Base64` encodes at once."""
    count = 3 * max(1, (1 << 14) // top_k)  # A multiple of three bytes leaves nothing to carry over.
    for start in range(0, len(rows), count):
        yield np.frombuffer(b"".join(rows[start : start + count]), np.int32).reshape(-1, 2, top_k)[:, column].tobytes()


def _final_mask_fields(output: GenerationOutput, asked: SamplerFields) -> dict[str, Any]:
    """Return the sampling mask in the formats that need a finished response: flat arrays, or whole distributions."""
    whole = asked.sampling_logprobs_mode == "support"
    if not asked.return_flat_raw_sampling_mask:
        rows = Rows(array("f", row).tolist() for row in output.nucleus_distributions)
        return lazy_sampling_mask_fields(list(output.nucleus)) | {"output_token_sampling_logprobs": rows}
    logprobs = joined(output.nucleus_distributions) if whole else packed("f", output.nucleus_logprobs)
    lengths, lengths_copy = (packed("i", (len(nucleus) // 4 for nucleus in output.nucleus)) for _ in range(2))
    base64 = asked.return_flat_raw_sampling_mask_b64
    return {
        "output_token_sampling_mask_length": len(output.nucleus),
        **_flat_array("output_token_sampling_mask_flat", "i", joined(output.nucleus), base64),
        **_flat_array("output_token_sampling_mask_row_lengths", "i", lengths, base64),  # This is SGLang's name.
        **_flat_array(
            "output_token_sampling_mask_lengths", "i", lengths_copy, base64
        ),  # This is the one that Miles reads.
        **_flat_array("output_token_sampling_logprobs_flat", "f", logprobs, base64),
    }


def lazy_top_p_fields(nuclei: list[bytes]) -> dict[str, Any]:
    """Return each token's top-p set (nucleus) in slime's format: concatenated ids and n + 1 offsets, as base64 int32."""
    offsets = packed("i", accumulate((len(nucleus) // 4 for nucleus in nuclei), initial=0))
    return {"top_p_token_ids": Base64(joined(nuclei)), "top_p_token_offsets": Base64(offsets)}


def lazy_sampling_mask_fields(nuclei: list[bytes]) -> dict[str, Any]:
    """Return each token's top-p set (nucleus) as SGLang's sampling mask, with one list of ids per token."""
    masks = Rows(array("i", nucleus).tolist() for nucleus in nuclei)
    return {"output_token_sampling_mask": masks, "output_token_sampling_mask_length": len(nuclei)}
