"""Sparse MLA with GPU kernels, which CUDA graphs can capture."""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from megatron_rollout.engine.attention.fused import FusedAttention
from megatron_rollout.engine.attention.sparse import SparseMLA
from megatron_rollout.kernels import sparse_mla as kernels
from megatron_rollout.model.layers.sparse_mla import pieces


class FusedSparseMLA(SparseMLA):
    """Triton kernels for the indexer and for attention."""

    core_class = FusedAttention

    def select(self, queries: Tensor, weights: Tensor, keys: Tensor) -> Tensor:
        selected = torch.empty(len(queries), self.top_k, dtype=torch.int32, device=queries.device)
        table = self.context.table
        rows = self.context.inputs["table_rows"]
        positions = self.context.inputs["positions"]
        # The pieces begin at multiples of 16 tokens, because Triton compiles another variant for unaligned pointers.
        for piece in pieces(math.ceil(len(queries) / 16), 16 * table.shape[1] * keys.shape[1]):
            at = slice(16 * piece.start, 16 * piece.stop)
            kernels.select(queries[at], weights[at], keys, table, rows[at], positions[at], selected[at])
        return selected

    def attend(self, q: Tensor) -> Tensor:
        inputs = self.context.inputs
        latents = self.core.keys.view(-1, q.shape[-1])
        at = self.context.derived["places"], inputs["table_rows"], inputs["positions"]
        return kernels.attend(q, latents, *at, self.latent.kv_lora_rank, self.kind.scale, self.core.scales)


class FlashSparseMLA(FusedSparseMLA):
    """FlashMLA's sparse attention, as the package sglang-kernel builds it."""

    def attend(self, q: Tensor) -> Tensor:
        from sgl_kernel.flash_mla import flash_mla_sparse_fwd

        _, heads, width = q.shape
        multiple = 64 if torch.cuda.get_device_capability()[0] == 9 else 128
        q = F.pad(q, (0, 0, 0, -heads % multiple)) if heads % multiple else q
        latents = self.core.keys.view(-1, 1, width)
        places = self.context.derived["places"][:, None]
        out, *_ = flash_mla_sparse_fwd(q, latents, places, self.kind.scale, self.latent.kv_lora_rank)
        return out[:, :heads]
