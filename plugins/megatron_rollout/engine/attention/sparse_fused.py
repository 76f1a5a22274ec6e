"""The forward pass of sparse MLA with GPU kernels, which CUDA graphs can hold."""

from __future__ import annotations

import functools

import torch
import torch.nn.functional as F
from torch import Tensor

from megatron_rollout.engine.attention.kinds import AttentionKind
from megatron_rollout.engine.attention.sparse import SparseForward
from megatron_rollout.engine.forward_fused import FusedForward
from megatron_rollout.kernels import sparse_mla as kernels
from megatron_rollout.model.architecture import AttentionConfig
from megatron_rollout.model.layers.sparse_mla import pieces


class FusedSparseForward(SparseForward, FusedForward):
    """Triton kernels for the indexer and for attention."""

    @functools.cached_property
    def _attention_kinds(self) -> dict[AttentionConfig, AttentionKind]:
        """The dense kernels and their plans are not needed."""
        return {}

    def _select(self, queries: Tensor, weights: Tensor, keys: Tensor) -> Tensor:
        selected = torch.empty(len(queries), self._top_k, dtype=torch.int32, device=queries.device)
        rows, positions = self.inputs["table_rows"], self.inputs["positions"]
        # The pieces begin at multiples of 16 tokens, because Triton compiles another variant for unaligned pointers.
        for piece in pieces(-(-len(queries) // 16), 16 * self.table_width * keys.shape[1]):
            at = slice(16 * piece.start, 16 * piece.stop)
            kernels.select(queries[at], weights[at], keys, self._table, rows[at], positions[at], selected[at])
        return selected

    def _attend_latent(self, q: Tensor, cache: Tensor) -> Tensor:
        rows, positions = self.inputs["table_rows"], self.inputs["positions"]
        latents = cache.view(-1, q.shape[-1])
        return kernels.attend(q, latents, self._places, rows, positions, self._rank, self.scale, self.cache_scales)


class FlashSparseForward(FusedSparseForward):
    """FlashMLA's sparse attention, as the package sglang-kernel builds it."""

    name = "flashmla"

    def _attend_latent(self, q: Tensor, cache: Tensor) -> Tensor:
        from sgl_kernel.flash_mla import flash_mla_sparse_fwd

        _, heads, width = q.shape
        multiple = 64 if torch.cuda.get_device_capability()[0] == 9 else 128
        q = F.pad(q, (0, 0, 0, -heads % multiple)) if heads % multiple else q
        out, *_ = flash_mla_sparse_fwd(q, cache.view(-1, 1, width), self._places[:, None], self.scale, self._rank)
        return out[:, :heads]
