"""Prompt logprobs: of the prompt's own tokens, of the top-k tokens and of chosen tokens.

The engine scores a prompt during its prefill, with one `ScoreTables` per chunk. `plain_scores` is the reference for that.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.inference.communication_utils import recv_from_prev_pipeline_rank_, send_to_next_pipeline_rank
from megatron.core.inference.utils import InferenceMode
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.device import device, synchronize, to_device
from megatron_rollout.types import PromptScoring, SamplingParams

#: Positions whose logits exist at once: 0.15 GB in float32 for a vocabulary of 150,000.
_POSITIONS = 256


class ScoreTables:
    """The scores of a range of a prompt's positions. Nothing here waits for the device.

    Args:
        ids: The prompt.
        scoring: What to compute.
        positions: The positions for which there are logits. Those that `scoring` does not ask for are left out.
        temperature: The divisor of the logits.
    """

    def __init__(self, ids: Sequence[int], scoring: PromptScoring, positions: range, temperature: float) -> None:
        self._ids, self._scoring, self._temperature = ids, scoring, temperature
        self._positions = range(max(positions.start, scoring.start), min(positions.stop, len(ids)))
        empty, count = functools.partial(torch.empty, device=device()), len(self._positions)
        self._own, self._top_logprobs = empty(count), empty(count, scoring.top_k)
        self._top_ids = empty(count, scoring.top_k, dtype=torch.int32)
        self._chosen = empty(sum(len(scoring.token_ids_at(position)) for position in self._positions))

    def fill(self, logits_of: Callable[[int, int], torch.Tensor], vocab_size: int) -> None:
        """Compute the tables. `logits_of(start, end)` returns the outputs [tokens, vocabulary] of these prompt tokens."""
        scoring, written = self._scoring, 0
        for offset in range(0, len(self._positions), _POSITIONS):
            rows = slice(offset, offset + _POSITIONS)
            start, end = self._positions[rows].start, self._positions[rows].stop
            logprobs = logits_of(start - 1, end - 1)[:, :vocab_size].float().div_(self._temperature)
            logprobs -= logprobs.logsumexp(-1, keepdim=True)
            self._own[rows] = logprobs.gather(-1, _indices(self._ids[start:end])[:, None])[:, 0]
            if scoring.top_k:
                self._top_logprobs[rows], self._top_ids[rows] = logprobs.topk(scoring.top_k)
            if scoring.token_ids:
                values = _gather_chosen(logprobs, scoring, start)
                self._chosen[written : written + len(values)] = values
                written += len(values)

    def to_host(self, pipeline: dist.ProcessGroup) -> list[torch.Tensor]:
        """Start copying the last stage's tables to the host, for `score_fields`. Collective over the pipeline."""
        tables = self._own, self._top_ids, self._top_logprobs, self._chosen
        for table in tables:
            if pipeline.size() > 1 and table.numel():
                dist.broadcast(table, group=pipeline, group_src=pipeline.size() - 1)
        return [table.to("cpu", non_blocking=True) for table in tables]


def score_fields(parts: Sequence[Sequence[torch.Tensor]], length: int) -> dict[str, Any]:
    """Join the tables of consecutive ranges of a prompt of `length` tokens into the fields of `GenerationOutput`."""
    own, top_ids, top_logprobs, chosen = (torch.cat(tables).numpy() for tables in zip(*parts, strict=True))
    return {
        "prompt_logprobs": (*[None] * (length - len(own)), *own.tolist()),
        "prompt_top_ids": top_ids.tobytes(),
        "prompt_top_logprobs": top_logprobs.tobytes(),
        "prompt_chosen_logprobs": chosen.tobytes(),
    }


def prompt_temperature(params: SamplingParams, raw_logprobs: bool) -> float:
    """Return the divisor of a prompt's logits. `raw_logprobs` says that the engine never applies a temperature."""
    scaled = params.prompt_scoring.use_temperature and not (params.greedy or raw_logprobs)
    return params.temperature if scaled else 1.0


@torch.no_grad()
def plain_scores(
    model: torch.nn.Module,
    ids: tuple[int, ...],
    scoring: PromptScoring,
    temperature: float,
    vocab_size: int,
    groups: Any,
    padded_to: int = 0,
) -> dict[str, Any]:
    """Score a prompt by the forward pass of training, without cache or graphs. Collective over the cell."""
    tables = ScoreTables(ids, scoring, range(len(ids)), temperature)
    tokens = torch.tensor(ids, device=device())
    pipeline, length = groups.pp, len(tokens)
    shards = groups.tp.size() if model.config.sequence_parallel else 1
    padded = torch.nn.functional.pad(tokens, (0, -(-max(length, padded_to) // shards) * shards - length))

    def project(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> torch.Tensor:
        sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
        try:
            if sharded:
                hidden_states = gather_from_sequence_parallel_region(hidden_states, group=groups.tp)
            head = functools.partial(output_layer, weight=output_weight, runtime_gather_output=True)
            tables.fill(lambda start, end: head(hidden_states[start:end])[0][:, 0], vocab_size)
        finally:
            output_layer.sequence_parallel = sharded
        return hidden_states

    if pipeline.rank() > 0:
        shape = (len(padded) // shards, 1, model.config.hidden_size)
        arriving = torch.empty(shape, dtype=model.config.params_dtype, device=device())
        recv_from_prev_pipeline_rank_(arriving, pipeline)
        model.set_input_tensor(arriving)
    serving = InferenceMode.is_active()
    InferenceMode.unset_active()  # Run as in training, without the paged KV cache.
    positions = torch.arange(len(padded), device=device())
    try:
        output = model(padded[None], positions[None], None, output_processor=project)
    finally:
        if serving:
            InferenceMode.set_active()
        if pipeline.rank() > 0:
            model.set_input_tensor(None)
    if pipeline.rank() < pipeline.size() - 1:
        send_to_next_pipeline_rank(output, pipeline)
    part = tables.to_host(pipeline)
    synchronize()
    return score_fields([part], length)


def _indices(values: Sequence[int]) -> torch.Tensor:
    return to_device(torch.tensor(values, dtype=torch.long), device())


def _gather_chosen(logprobs: torch.Tensor, scoring: PromptScoring, start: int) -> torch.Tensor:
    """Select the chosen tokens, row after row, from logprobs [positions from `start` on, vocabulary]."""
    if len(scoring.token_ids) == 1:
        return logprobs[:, _indices(scoring.token_ids[0])].flatten()
    rows = enumerate(scoring.token_ids[start : start + len(logprobs)])
    return logprobs.flatten()[_indices([i * logprobs.shape[1] + token for i, row in rows for token in row])]
