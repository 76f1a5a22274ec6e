"""Chooses the forward pass of a model with sparse attention."""

from __future__ import annotations

import functools
import importlib.util
import logging

import torch

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import on_gpu, runs_triton
from megatron_rollout.engine.attention.sparse import SparseForward
from megatron_rollout.engine.forward import Forward

logger = logging.getLogger(__name__)


def choose_sparse_forward(config: EngineConfig) -> type[Forward]:
    """Return the forward pass for `config.attention_backend`. "auto" is "torch", as the kernels have not run on a GPU.

    Raises:
        ValueError: That backend cannot run here, or batch invariance is asked for.
    """
    backend = config.attention_backend
    if config.true_on_policy:
        raise ValueError("true_on_policy: sparse attention is not batch-invariant; remove the option")
    if backend == "auto" and on_gpu():
        _suggest_kernels()
    if backend in ("auto", "torch"):
        return SparseForward
    if not runs_triton():
        raise ValueError(f"attention backend {backend!r} needs CUDA; use 'auto'")
    from megatron_rollout.engine.attention.sparse_fused import FlashSparseForward, FusedSparseForward

    if backend == "triton":
        return FusedSparseForward
    has_kernel = (
        on_gpu() and torch.cuda.get_device_capability()[0] in (9, 10) and importlib.util.find_spec("sgl_kernel")
    )
    if not has_kernel or config.cache_dtype != "bfloat16":
        raise ValueError(
            "attention backend 'flash' with sparse attention needs compute capability 9 or 10, a bfloat16 KV cache and the "
            "sglang-kernel package; use 'triton'"
        )
    return FlashSparseForward


@functools.cache
def _suggest_kernels() -> None:
    logger.warning(
        "Sparse attention runs in plain torch without CUDA graphs, which is slow. Its kernels have not been tested on "
        "a GPU; --rollout-attention-backend triton uses them."
    )
