"""FlashAttention 4 for the prefills that are too large for a CUDA graph. On Hopper it has no split-KV for decoding."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.attention.fused import FusedAttention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH

#: For more prompts in a step, FlashAttention would compile another kernel while requests wait.
_MOST_PROMPTS = 256
_WIDEST_HEAD = 256


class FlashAttention(FusedAttention):
    """Attention that runs large prefills with FlashAttention 4, and all other steps and layers with the Triton kernels."""

    def capacities(self, tokens: int) -> dict[str, int]:
        return super().capacities(tokens) | {"prefill_bounds": self.context.config.max_requests + 1}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super().arrays(batch, size)
        if batch.has_prefill:
            arrays["prefill_bounds"] = batch.bounds[batch.decoding :] - batch.decode_tokens
        return arrays

    def attend(self, q: Tensor) -> Tensor:
        from flash_attn.cute import flash_attn_varlen_func

        batch = self.context.batch
        inputs = self.context.inputs
        prompts = slice(batch.decoding, len(batch.slots))
        count = prompts.stop - prompts.start
        serves_layer = self.plain and self.keys.shape[-1] <= _WIDEST_HEAD
        is_large_prefill = batch.has_prefill and len(q) > MAX_PREFILL_GRAPH
        if not (serves_layer and is_large_prefill) or count > _MOST_PROMPTS:
            return super().attend(q)
        out, _ = flash_attn_varlen_func(
            q[batch.decode_tokens :],
            self.keys,
            self.values,
            cu_seqlens_q=inputs["prefill_bounds"][: count + 1],
            seqused_k=inputs["lengths"][prompts],
            max_seqlen_q=len(q),
            page_table=self.context.table[prompts],
            softmax_scale=self.kind.scale,
            causal=True,
        )
        if batch.decoding:
            out = torch.cat((q[: batch.decode_tokens], out))
            self.kernel.decode(q, self.keys, self.values, out, self.plan(), batch.decode_tokens)
        out[len(batch.tokens) :] = 0
        return out
