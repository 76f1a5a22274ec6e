"""Prompt logprobs: of the prompt's own tokens, of the top-k tokens and of chosen tokens.

A prompt is scored by one forward pass outside the KV cache. Logits and the activations of the MLPs exist for one chunk of
positions at a time, so only the hidden states and one layer's attention grow with the prompt.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.inference.communication_utils import recv_from_prev_pipeline_rank_, send_to_next_pipeline_rank
from megatron.core.inference.utils import InferenceMode
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.device import device
from megatron_rollout.patches import patched
from megatron_rollout.types import GenerationRequest, PromptScoring

#: Positions whose logits exist at once: 0.3 GB in float32 for a vocabulary of 150,000.
_POSITIONS = 512
#: Positions that pass through an MLP at once. The engine's own steps are as large by default.
_MLP_POSITIONS = 8192


class _TooLong(RuntimeError):
    """A prompt cannot be scored in the free memory. All ranks raise this together, so the cell can go on."""

    @classmethod
    def of(cls, length: int) -> _TooLong:
        return cls(
            f"the device has too little free memory to score a prompt of {length} tokens; shorten it, or lower "
            "--mem-fraction-static"
        )


def score_prompt(
    model: torch.nn.Module,
    request: GenerationRequest,
    *,
    raw_logprobs: bool,
    vocab_size: int,
    groups: Any,
    padded_to: int = 0,
) -> dict[str, Any]:
    """Score a request's prompt. Collective over the ranks of the cell, which all get the result.

    Args:
        model: This rank's part of the model.
        request: Its `sampling.prompt_scoring` must have passed `PromptScoring.check`.
        raw_logprobs: Whether the engine reports all logprobs without temperature.
        vocab_size: The vocabulary without padding.
        groups: The cell's process groups.
        padded_to: With attention DP, the length of the pass in all groups. The caller must have checked that it fits.

    Returns:
        The prompt-related fields of `GenerationOutput`, or nothing if the request does not ask for them.

    Raises:
        RuntimeError: The prompt is too long for the free memory.
    """
    params, scoring = request.sampling, request.sampling.prompt_scoring
    if not params.prompt_logprobs:
        return {}
    scaled = scoring.use_temperature and not (params.greedy or raw_logprobs)
    length = len(request.prompt_ids)
    temperature = params.temperature if scaled else 1.0
    alone = groups.tp.size() * groups.pp.size() == 1 and not padded_to
    if not (alone or padded_to or _has_room(model.config, length, groups)):
        raise _TooLong.of(length)
    try:
        return _score(model, request.prompt_ids, scoring, temperature, vocab_size, groups, padded_to)
    except torch.OutOfMemoryError:
        if not alone:  # The other ranks are waiting in a collective.
            raise
    raise _TooLong.of(length)


def _has_room(config: Any, length: int, groups: Any) -> bool:
    """Try to allocate about what the hidden states and one attention layer will take. Collective over the cell."""
    if length <= _MLP_POSITIONS:
        return True
    attention = config.num_attention_heads // groups.tp.size() * config.kv_channels
    room = torch.ones(1)
    try:
        _reserve(length * (6 * config.hidden_size + 8 * attention) * config.params_dtype.itemsize)
    except torch.OutOfMemoryError:
        room.zero_()
    for group in (groups.tp, groups.pp):
        dist.all_reduce(room, dist.ReduceOp.MIN, group=group)
    return bool(room)


def _reserve(size: int) -> None:
    torch.empty(size, dtype=torch.uint8, device=device())


@contextlib.contextmanager
def _chunked_mlps(model: torch.nn.Module, positions: int) -> Iterator[None]:
    """Run each MLP on `positions` rows at a time. Unchunked, the experts of a large model take 30 GB at 128k tokens."""

    def in_chunks(forward: Callable[..., Any], hidden: torch.Tensor, **options: Any) -> tuple[torch.Tensor, Any]:
        if len(hidden) <= positions:
            return forward(hidden, **options)
        out = torch.empty_like(hidden)
        for chunk, place in zip(hidden.split(positions), out.split(positions), strict=True):
            result, bias = forward(chunk, **options)
            place.copy_(result)
        return out, bias

    with contextlib.ExitStack() as stack:
        for layer in model.decoder.layers:
            chunked = functools.partial(in_chunks, layer.mlp.forward)
            reason = "Bound the memory of scoring a long prompt."
            stack.enter_context(patched(layer.mlp, "forward", chunked, reason=reason))
        yield


def prompt_logprobs(
    model: torch.nn.Module, ids: tuple[int, ...], *, temperature: float, vocab_size: int, groups: Any
) -> tuple[float | None, ...]:
    """Return log_softmax(logits / temperature) of each token, and None for the first. Collective over the cell."""
    return _score(model, ids, PromptScoring(), temperature, vocab_size, groups)["prompt_logprobs"]


@torch.no_grad()
def _score(
    model: torch.nn.Module,
    ids: tuple[int, ...],
    scoring: PromptScoring,
    temperature: float,
    vocab_size: int,
    groups: Any,
    padded_to: int = 0,
) -> dict[str, Any]:
    tokens = torch.tensor(ids, device=device())
    first = min(scoring.start, len(ids))
    count = len(ids) - first
    own = torch.empty(count, device=device())
    top_logprobs = torch.empty(count, scoring.top_k, device=device())
    top_ids = torch.empty_like(top_logprobs, dtype=torch.int32)
    chosen = torch.empty(scoring.table_size(len(ids)) - top_ids.numel(), device=device())
    written = 0

    def record(start: int, end: int, logits: torch.Tensor) -> None:
        nonlocal written
        logprobs = logits[:, :vocab_size].float().div_(temperature)
        logprobs -= logprobs.logsumexp(-1, keepdim=True)
        rows = slice(start - first, end - first)
        own[rows] = logprobs.gather(-1, tokens[start:end, None])[:, 0]
        if scoring.top_k:
            top_logprobs[rows], top_ids[rows] = logprobs.topk(scoring.top_k)
        if scoring.token_ids:
            values = _gather_chosen(logprobs, scoring, start)
            chosen[written : written + len(values)] = values
            written += len(values)

    _forward(model, tokens, first, record, groups, padded_to)
    for result in (own, top_ids, top_logprobs, chosen):
        if groups.pp.size() > 1 and result.numel():
            dist.broadcast(result, group=groups.pp, group_src=groups.pp.size() - 1)
    return {
        "prompt_logprobs": (*[None] * first, *own.tolist()),
        "prompt_top_ids": top_ids.cpu().numpy().tobytes(),
        "prompt_top_logprobs": top_logprobs.cpu().numpy().tobytes(),
        "prompt_chosen_logprobs": chosen.cpu().numpy().tobytes(),
    }


def _gather_chosen(logprobs: torch.Tensor, scoring: PromptScoring, start: int) -> torch.Tensor:
    """Select the chosen tokens, row after row, from logprobs [positions from `start` on, vocabulary]."""
    if len(scoring.token_ids) == 1:
        return logprobs[:, list(scoring.token_ids[0])].flatten()
    rows = scoring.token_ids[start : start + len(logprobs)]
    return logprobs[[i for i, row in enumerate(rows) for _ in row], [token for row in rows for token in row]]


def _forward(
    model: torch.nn.Module,
    tokens: torch.Tensor,
    first: int,
    record: Callable[[int, int, torch.Tensor], None],
    groups: Any,
    padded_to: int,
) -> None:
    """Run the pipeline. The last stage calls `record(start, end, logits)` with the logits that predict these positions."""
    pipeline, length = groups.pp, len(tokens)
    shards = groups.tp.size() if model.config.sequence_parallel else 1
    padded = torch.nn.functional.pad(tokens, (0, -(-max(length, padded_to) // shards) * shards - length))

    def project(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> torch.Tensor:
        sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
        try:
            if sharded:
                hidden_states = gather_from_sequence_parallel_region(hidden_states, group=groups.tp)
            for start in range(first, length, _POSITIONS):
                end = min(start + _POSITIONS, length)
                hidden = hidden_states[start - 1 : end - 1]
                record(start, end, output_layer(hidden, weight=output_weight, runtime_gather_output=True)[0][:, 0])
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
        with _chunked_mlps(model, _MLP_POSITIONS // shards):
            output = model(padded[None], positions[None], None, output_processor=project)
    finally:
        if serving:
            InferenceMode.set_active()
        if pipeline.rank() > 0:
            model.set_input_tensor(None)
    if pipeline.rank() < pipeline.size() - 1:
        send_to_next_pipeline_rank(output, pipeline)
