"""Convert between requests and the padded batches of `MegatronGeneration.generate`, with one row per sample.

- Input: right-padded `input_ids` [B, S] and `input_lengths` [B]. Optional per-row columns are `stop_strings`,
  `stop_token_ids`, `seeds`, `temperature`, `top_p`, `top_k` and `max_new_tokens`. A number in place of one of the last
  four applies to all rows.
- Output: `output_ids` and `logprobs` [B, S_out]; `generation_lengths`, `unpadded_sequence_lengths` and `truncated` [B];
  and the lists `weight_versions`, `finish_reasons` and `seeds`. Other input columns are passed through.
- The input columns `partial_ids`, `partial_logprobs` and `partial_versions` resume aborted rows. See `aborted_rows`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Sized
from dataclasses import replace
from typing import Any

import torch

from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.sharding.split import take_rows
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, several

_OVERRIDES = ("temperature", "top_p", "top_k", "max_new_tokens")
_PARTIAL = ("partial_ids", "partial_logprobs", "partial_versions")
_PER_ROW = ("stop_strings", "stop_token_ids", "seeds", *_OVERRIDES, *_PARTIAL)
#: The names of the image column. The last two are NeMo RL's.
_IMAGES = ("images", "vllm_multi_modal_data", "vllm_images")


def requests_of(
    data: Mapping[str, Any], defaults: SamplingParams, *, prefix: str, pad_token_id: int, seeds: Sequence[int]
) -> list[GenerationRequest]:
    """Build one request per row of a batch.

    Args:
        defaults: Sampling parameters that the per-row columns override or, for stop conditions, extend.
        seeds: One seed per row, used if the batch has no `seeds` column.

    Raises:
        ValueError: Column sizes disagree, a length is out of range, or a row is not right-padded.
    """
    ids = torch.as_tensor(data["input_ids"])
    lengths = torch.as_tensor(data["input_lengths"])
    if ids.dim() != 2 or lengths.shape != ids.shape[:1]:
        raise ValueError(
            f"input_ids must be [B, S] and input_lengths [B], got {list(ids.shape)} and {list(lengths.shape)}"
        )
    rows, width = ids.shape
    columns = {name: data[name] for name in _PER_ROW if data.get(name) is not None}
    for name, column in columns.items():
        if not isinstance(column, Sized) or getattr(column, "ndim", 1) == 0:
            if name not in _OVERRIDES:
                raise ValueError(f"column {name!r} is {column!r}, but needs one value for each of the {rows} rows")
            columns[name] = list(several(column)) * rows
        elif len(column) != rows:
            raise ValueError(f"column {name!r} has {len(column)} rows, input_ids has {rows}")
    requests: list[GenerationRequest] = []
    first_rows: dict[tuple[int, ...], int] = {}  # Rows with the same prompt share it, and a routing group.
    for i, (row, length) in enumerate(zip(ids.tolist(), lengths.tolist(), strict=True)):
        if not 0 < length <= width:
            raise ValueError(f"sample {i}: input_lengths is {length}, input_ids is {width} wide")
        if wrong := [position for position in range(length, width) if row[position] != pad_token_id]:
            raise ValueError(
                f"sample {i}: input_ids must be right-padded with {pad_token_id} from its length {length} on, "
                f"but position {wrong[0]} holds {row[wrong[0]]}"
            )
        row_values = {name: column[i] for name, column in columns.items()}
        overrides = {name: row_values[name] for name in _OVERRIDES if name in row_values}
        sampling = replace(
            defaults,
            stop=defaults.stop + several(row_values.get("stop_strings")),
            stop_token_ids=defaults.stop_token_ids + several(row_values.get("stop_token_ids")),
            seed=int(row_values.get("seeds", seeds[i])),
            **{name: value.item() if isinstance(value, torch.Tensor) else value for name, value in overrides.items()},
        )
        prompt = tuple(row[:length])
        if (first := first_rows.setdefault(prompt, i)) < i:
            prompt = requests[first].prompt_ids
        group = f"{prefix}-{first}"
        partial, logprobs, versions = (tuple(row_values.get(name, ())) for name in _PARTIAL)
        if len(partial) != len(logprobs):
            raise ValueError(
                f"sample {i}: partial_ids has {len(partial)} tokens, but partial_logprobs has {len(logprobs)}"
            )
        spans = tuple((int(start), int(version)) for start, version in versions)
        requests.append(GenerationRequest(f"{prefix}-{i}", prompt, sampling, group, partial, logprobs, spans))
    return requests


def with_images(
    requests: list[GenerationRequest], data: Mapping[str, Any], processor: ImageProcessor, max_tokens: int
) -> list[GenerationRequest]:
    """Return the requests with their rows' images. A row has None, an image, a list, or those under the key "image".

    Raises:
        ValueError: An image is invalid or does not match its prompt, or the batch has only processed pixels.
    """
    name = next((name for name in _IMAGES if data.get(name) is not None), None)
    if name is None:
        if data.get("pixel_values") is not None:
            raise ValueError("pixel_values are not read; add the images themselves in the column 'images'")
        return requests
    if len(data[name]) != len(requests):
        raise ValueError(f"column {name!r} has {len(data[name])} rows, input_ids has {len(requests)}")
    result = []
    for row, (request, entry) in enumerate(zip(requests, data[name], strict=True)):
        try:
            if sources := _image_sources(entry):
                ids, images = processor(request.prompt_ids, sources, max_tokens)
                group = "-".join([str(request.group), *(image.digest[:4].hex() for image in images)])
                request = replace(request, prompt_ids=tuple(ids), images=images, group=group)
        except ValueError as error:
            raise ValueError(f"sample {row}: {error}") from error
        result.append(request)
    return result


def _image_sources(entry: Any) -> list[Any]:
    if isinstance(entry, Mapping):
        if others := sorted(entry.keys() - {"image"}):
            raise ValueError(f"{', '.join(others)} inputs are not supported, only image")
        entry = entry.get("image")
    if entry is None:
        return []
    return list(entry) if isinstance(entry, list | tuple) else [entry]


def aborted_rows(data: Mapping[str, Any], output: Mapping[str, Any]) -> tuple[list[int], dict[str, Any]]:
    """Select the rows of `data` that `generate` aborted in its `output`, so that it can resume them.

    Returns:
        The indices of the aborted rows, and an input batch with those rows. They keep their token budget, sampling
        seed, logprobs and weight versions.
    """
    rows = [i for i, reason in enumerate(output["finish_reasons"]) if reason == "abort"]
    batch = take_rows(data, rows, of=len(data["input_lengths"]))
    ends = output["unpadded_sequence_lengths"].tolist()
    starts = [end - n for end, n in zip(ends, output["generation_lengths"].tolist(), strict=True)]
    batch["partial_ids"] = [output["output_ids"][r, starts[r] : ends[r]].tolist() for r in rows]
    batch["partial_logprobs"] = [output["logprobs"][r, starts[r] : ends[r]].tolist() for r in rows]
    batch["partial_versions"] = [output["weight_versions"][r] for r in rows]
    batch["seeds"] = [output["seeds"][r] for r in rows]
    return rows, batch


def batch_of(
    outputs: Sequence[GenerationOutput],
    requests: Sequence[GenerationRequest],
    data: Mapping[str, Any],
    *,
    pad_token_id: int,
) -> dict[str, Any]:
    """Build the output batch. `outputs`, `requests` and the rows of `data` are in the same order."""
    total = [len(o.prompt_ids) + len(o.output_ids) for o in outputs]
    width = max(total, default=0)
    ids = torch.full((len(outputs), width), pad_token_id, dtype=torch.long)
    logprobs = torch.zeros((len(outputs), width))
    for i, output in enumerate(outputs):
        start = len(output.prompt_ids)
        ids[i, : total[i]] = torch.tensor((*output.prompt_ids, *output.output_ids), dtype=torch.long)
        logprobs[i, start : total[i]] = torch.tensor(output.logprobs)
    batch: dict[str, Any] = {
        "output_ids": ids,
        "logprobs": logprobs,
        "generation_lengths": torch.tensor([len(o.output_ids) for o in outputs], dtype=torch.long),
        "unpadded_sequence_lengths": torch.tensor(total, dtype=torch.long),
        "truncated": torch.tensor([o.finish_reason == "length" for o in outputs], dtype=torch.bool),
        "weight_versions": [list(o.weight_versions) for o in outputs],
        "finish_reasons": [o.finish_reason for o in outputs],
        "seeds": [request.sampling.seed for request in requests],
        "gen_leader_worker_idx": [o.cell for o in outputs],
    }
    used = ("input_ids", "input_lengths", *_PER_ROW, *batch)
    return batch | {name: column for name, column in data.items() if name not in used}
