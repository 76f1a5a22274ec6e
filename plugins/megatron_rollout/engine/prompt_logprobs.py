"""Prompt logprobs: of the prompt's own tokens, of the top-k tokens and of chosen tokens.

The engine scores a prompt during its prefill, with one `ScoredChunk` per step. `plain_scores` is the reference for that.
"""

from __future__ import annotations

import functools
import io
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.inference.communication_utils import recv_from_prev_pipeline_rank_, send_to_next_pipeline_rank
from megatron.core.inference.utils import InferenceMode
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.distributed.parallel import engine_groups
from megatron_rollout.engine.free_memory import all_ranks_have_room
from megatron_rollout.engine.sampler.memory import BYTES_PER_TOP_LOGPROB, rows_at_once
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.runtime.device import device, synchronize, to_device, to_host
from megatron_rollout.types import PromptScoring, SamplingParams

NO_MEMORY = "the device has too little free memory to score a prompt of {} tokens; lower --mem-fraction-static"
#: The most positions whose logits exist at once. With a large vocabulary, fewer fit into a slice of memory.
_POSITIONS = 256
#: A position takes so many bytes for each of its logits, with their copies, and for each chosen token.
_BYTES_PER_LOGIT, _BYTES_PER_CHOSEN = 12, 16

#: The scores of some positions: the logprobs of their own tokens, top ids, top logprobs, and those of chosen tokens.
Tables = list[torch.Tensor]
#: Given a range of prompt tokens as (start, end), this returns their outputs [tokens, vocabulary].
LogitsOf = Callable[[int, int], torch.Tensor]


class ScoredChunk:
    """Computes the prompt logprobs of a range of positions, in slices that bound the memory whatever the request asks for.

    Nothing here waits for the device.

    Args:
        ids: The prompt.
        positions: The positions for which there are logits. Those that `scoring` does not ask for are left out.
        vocab_size: The vocabulary without padding.

    Attributes:
        device_bytes: The most device memory that `score` takes.
    """

    def __init__(
        self, ids: Sequence[int], scoring: PromptScoring, positions: range, temperature: float, vocab_size: int
    ) -> None:
        self._ids, self._scoring, self._temperature, self._vocab_size = ids, scoring, temperature, vocab_size
        self._positions = range(max(positions.start, scoring.start), min(positions.stop, len(ids)))
        chosen = max((len(scoring.token_ids_at(position)) for position in self._positions), default=0)
        bytes_per_position = (
            vocab_size * _BYTES_PER_LOGIT + scoring.top_k * BYTES_PER_TOP_LOGPROB + chosen * _BYTES_PER_CHOSEN
        )
        self._at_once = min(_POSITIONS, rows_at_once(1, bytes_per_position))
        self.device_bytes = min(self._at_once, len(self._positions)) * bytes_per_position

    def score(self, logits_of: LogitsOf | None, pipeline: dist.ProcessGroup) -> list[Tables]:
        """Return the logprob tables of each slice, whose copies to the host have started. Collective over the pipeline.

        Only the last stage has `logits_of`, and the others get its tables.
        """
        slices = []
        for offset in range(0, len(self._positions), self._at_once):
            positions = self._positions[offset : offset + self._at_once]
            tables = self._empty_tables(positions)
            if logits_of is not None:
                self._fill(tables, positions, logits_of)
            for table in tables:
                if pipeline.size() > 1 and table.numel():
                    dist.broadcast(table, group=pipeline, group_src=pipeline.size() - 1)
            slices.append([to_host(table) for table in tables])
        return slices

    def _empty_tables(self, positions: range) -> Tables:
        empty, top = functools.partial(torch.empty, device=device()), (len(positions), self._scoring.top_k)
        chosen = sum(len(self._scoring.token_ids_at(position)) for position in positions)
        return [empty(len(positions)), empty(top, dtype=torch.int32), empty(top), empty(chosen)]

    def _fill(self, tables: Tables, positions: range, logits_of: LogitsOf) -> None:
        token_logprobs, top_ids, top_logprobs, chosen = tables
        scoring, start, end = self._scoring, positions.start, positions.stop
        logprobs = logits_of(start - 1, end - 1)[:, : self._vocab_size].float().div_(self._temperature)
        logprobs -= logprobs.logsumexp(-1, keepdim=True)
        token_logprobs[:] = logprobs.gather(-1, _indices(self._ids[start:end])[:, None])[:, 0]
        if scoring.top_k:
            top_logprobs[:], top_ids[:] = logprobs.topk(scoring.top_k)
        if scoring.token_ids:
            chosen[:] = _gather_chosen(logprobs, scoring, start)


class PromptScores:
    """Collects a prompt's logprob tables on the host, chunk by chunk, without ever holding a second copy of them."""

    def __init__(self) -> None:
        self._columns = [io.BytesIO() for _ in range(4)]

    def take(self, slices: list[Tables]) -> None:
        """Move the tables of the next positions out of `slices`. Their copies to the host must have finished."""
        while slices:
            for column, table in zip(self._columns, slices.pop(0), strict=True):
                column.write(table.numpy().ravel().data)

    def fields(self, length: int) -> dict[str, Any]:
        """Return the collected prompt logprobs as fields of `GenerationOutput`, for a prompt of `length` tokens."""
        token_logprobs, top_ids, top_logprobs, chosen = (column.getvalue() for column in self._columns)
        logprobs = memoryview(token_logprobs).cast("f")
        return {
            "prompt_logprobs": (*[None] * (length - len(logprobs)), *logprobs),
            "prompt_top_ids": top_ids,
            "prompt_top_logprobs": top_logprobs,
            "prompt_chosen_logprobs": chosen,
        }


def has_nan(fields: Mapping[str, Any]) -> bool:
    """Return whether the logprob of any prompt token is NaN. `fields` is the result of `PromptScores.fields`."""
    return math.isnan(sum(filter(None, fields["prompt_logprobs"])))


def prompt_temperature(params: SamplingParams, raw_logprobs: bool) -> float:
    """Return the divisor of a prompt's logits. `raw_logprobs` says that the engine never applies a temperature."""
    scaled = params.prompt_scoring.use_temperature and not (params.greedy or raw_logprobs)
    return params.temperature if scaled else 1.0


def require_room_for_plain_pass(model: Any, architecture: Architecture, length: int, groups: Any) -> None:
    """Raise torch.OutOfMemoryError on all ranks if any lacks the estimated memory for `plain_scores`.

    This is collective over the cell.
    """
    a, tp = architecture, groups.tp.size()
    widths = [8 * a.num_heads * a.head_dim // tp, 3 * a.ffn_hidden_size // tp]
    if a.mamba:  # Its activations are in float32, and each head has a copy of B and C.
        widths.append(4 * a.mamba.heads * (2 * a.mamba.head_dim + a.mamba.state_size) // tp)
    if a.experts:
        widths.append(a.experts.top_k * (2 * a.hidden_size + 3 * a.experts.ffn_hidden_size) // tp)
    scores = ScoredChunk(range(length), PromptScoring(), range(length), 1.0, a.vocab_size)
    needed = length * (6 * a.hidden_size + max(widths)) * model.config.params_dtype.itemsize + scores.device_bytes
    if not all(all_ranks_have_room([needed], *engine_groups(groups, a.attention_dp))):
        raise torch.OutOfMemoryError(NO_MEMORY.format(length))


@torch.no_grad()
def plain_scores(
    model: torch.nn.Module,
    ids: tuple[int, ...],
    scoring: PromptScoring,
    temperature: float,
    vocab_size: int,
    groups: Any,
) -> dict[str, Any]:
    """Score a prompt by the forward pass of training, without cache or graphs. Collective over the cell."""
    chunk = ScoredChunk(ids, scoring, range(len(ids)), temperature, vocab_size)
    slices: list[Tables] = []
    tokens = torch.tensor(ids, device=device())
    pipeline, length = groups.pp, len(tokens)
    shards = groups.tp.size() if model.config.sequence_parallel else 1
    padded = torch.nn.functional.pad(tokens, (0, -length % shards))

    def project(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> torch.Tensor:
        sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
        try:
            if sharded:
                hidden_states = gather_from_sequence_parallel_region(hidden_states, group=groups.tp)
            head = functools.partial(output_layer, weight=output_weight, runtime_gather_output=True)
            slices.extend(chunk.score(lambda start, end: head(hidden_states[start:end])[0][:, 0], pipeline))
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
        slices = chunk.score(None, pipeline)
    synchronize()
    scores = PromptScores()
    scores.take(slices)
    return scores.fields(length)


def _indices(values: Sequence[int]) -> torch.Tensor:
    return to_device(torch.tensor(values, dtype=torch.long), device())


def _gather_chosen(logprobs: torch.Tensor, scoring: PromptScoring, start: int) -> torch.Tensor:
    """Return the logprobs of the token ids that `scoring` asks for, flattened. `logprobs` begins at position `start`."""
    if len(scoring.token_ids) == 1:
        return logprobs[:, _indices(scoring.token_ids[0])].flatten()
    rows = enumerate(scoring.token_ids[start : start + len(logprobs)])
    return logprobs.flatten()[_indices([i * logprobs.shape[1] + token for i, row in rows for token in row])]
