"""Logprobs of prompt tokens."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from megatron.core.inference.communication_utils import recv_from_prev_pipeline_rank_, send_to_next_pipeline_rank
from megatron.core.inference.utils import InferenceMode
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.device import device

#: Positions whose logits exist at once: a long prompt times the vocabulary would not fit.
_POSITIONS = 1024


@torch.no_grad()
def prompt_logprobs(
    model: torch.nn.Module, ids: tuple[int, ...], *, temperature: float, vocab_size: int, groups: Any
) -> tuple[float | None, ...]:
    """log_softmax(logits / temperature) of every token of `ids` given those before it; the first has none.

    One plain forward, beside the paged batch of the engine. model: this rank's part. Collective over the ranks of the
    cell; all of them get the result.
    """
    pipeline, tp = groups.pp, groups.tp
    width = len(ids) + -len(ids) % (tp.size() if model.config.sequence_parallel else 1)
    tokens = torch.zeros((1, width), dtype=torch.long, device=device())
    tokens[0, : len(ids)] = torch.tensor(ids, device=device())
    positions = torch.arange(width, device=device())[None]
    scores = torch.zeros(len(ids), device=device())

    def score(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> torch.Tensor:
        """Instead of the logits of all positions: those of a chunk at a time."""
        sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
        try:
            if sharded:
                hidden_states = gather_from_sequence_parallel_region(hidden_states, group=tp)
            for start in range(0, len(ids) - 1, _POSITIONS):
                end = min(start + _POSITIONS, len(ids) - 1)
                logits, _ = output_layer(hidden_states[start:end], weight=output_weight, runtime_gather_output=True)
                scaled = logits[:, 0, :vocab_size].float() / temperature
                target = tokens[0, start + 1 : end + 1, None]
                scores[start + 1 : end + 1] = scaled.gather(-1, target)[:, 0] - scaled.logsumexp(-1)
        finally:
            output_layer.sequence_parallel = sharded
        return scores

    first, last = pipeline.rank() == 0, pipeline.rank() == pipeline.size() - 1
    if not first:
        rows = width // tp.size() if model.config.sequence_parallel else width
        arriving = torch.empty((rows, 1, model.config.hidden_size), dtype=model.config.params_dtype, device=device())
        recv_from_prev_pipeline_rank_(arriving, pipeline)
        model.set_input_tensor(arriving)
    serving = InferenceMode.is_active()
    InferenceMode.unset_active()  # as a forward of training: without the paged KV cache
    try:
        output = model(tokens, positions, None, output_processor=score)
    finally:
        if serving:
            InferenceMode.set_active()
    if not last:
        send_to_next_pipeline_rank(output, pipeline)
    if pipeline.size() > 1:
        dist.broadcast(scores, group=pipeline, group_src=pipeline.size() - 1)
        if not first:
            model.set_input_tensor(None)
    return (None, *scores[1:].tolist())
