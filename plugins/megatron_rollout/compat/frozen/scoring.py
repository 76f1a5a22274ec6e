"""Scoring a whole prompt of any length in one pass, with its images. The engine now does that in its prefill."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megatron_rollout.device import device
from megatron_rollout.engine.images import ImageTokens, _spans, mrope_positions
from megatron_rollout.engine.prompt_logprobs import plain_scores, prompt_temperature
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.patches import patched
from megatron_rollout.types import GenerationRequest, PromptScoring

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
    length = len(request.prompt_ids)
    temperature = prompt_temperature(params, raw_logprobs)
    alone = groups.tp.size() * groups.pp.size() == 1 and not padded_to
    if not (alone or padded_to or _has_room(model.config, length, groups)):
        raise _TooLong.of(length)
    try:
        with _chunked_mlps(model, _MLP_POSITIONS // (groups.tp.size() if model.config.sequence_parallel else 1)):
            return plain_scores(model, request.prompt_ids, scoring, temperature, vocab_size, groups, padded_to)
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


@contextlib.contextmanager
def prompt_images(request: GenerationRequest, encoder: VisionEncoder | None, model: Any) -> Iterator[None]:
    """Give a request's images to the model's own forward pass, which scores prompts."""
    if encoder is None or not (request.images and request.sampling.prompt_logprobs):
        yield
        return
    length = len(request.prompt_ids)
    spans = list(_spans(request.images, 0, length, 0))
    tokens = ImageTokens(encoder, model, mrope_positions(request.images, length), spans)

    def rotary(module: Any, inputs: Any, angles: Tensor) -> Tensor:
        own = tokens.per_token(angles[:, 0, 0].chunk(2, -1)[0])
        return torch.cat((own.repeat(1, 2)[:, None, None], angles[length:]))

    def deepstack(number: int, module: Any, inputs: Any, outputs: tuple[Tensor, Any]) -> None:
        tokens.add_deepstack(outputs[0], number)

    with contextlib.ExitStack() as hooks:
        hooks.enter_context(model.rotary_pos_emb.register_forward_hook(rotary))
        if model.pre_process:
            hooks.enter_context(model.embedding.register_forward_hook(lambda _, __, hidden: tokens.embed(hidden)))
        for layer in model.decoder.layers:
            hooks.enter_context(layer.register_forward_hook(functools.partial(deepstack, layer.layer_number - 1)))
        yield


def prompt_logprobs(
    model: torch.nn.Module, ids: tuple[int, ...], *, temperature: float, vocab_size: int, groups: Any
) -> tuple[float | None, ...]:
    """Return log_softmax(logits / temperature) of each token, and None for the first. Collective over the cell."""
    return plain_scores(model, ids, PromptScoring(), temperature, vocab_size, groups)["prompt_logprobs"]
