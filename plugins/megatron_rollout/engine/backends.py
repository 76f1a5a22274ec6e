"""Chooses the forward pass for the configured attention backend, the model and the device."""

from __future__ import annotations

import functools
import importlib.util
import logging

import torch

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.forward import Forward
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.runtime.device import on_gpu, runs_triton

logger = logging.getLogger(__name__)

#: The major compute capabilities that FlashAttention 4 and FlashMLA serve: Hopper and data-center Blackwell.
_FLASH_CAPABILITIES = (9, 10)


def choose_forward(config: EngineConfig, architecture: Architecture) -> type[Forward]:
    """Return the forward pass for `config.attention_backend`.

    Raises:
        ValueError: That backend cannot run here.
    """
    if config.kv_cache_dtype == "fp8_e4m3" and on_gpu() and torch.cuda.get_device_capability() < (8, 9):
        raise ValueError("kv_cache_dtype 'fp8_e4m3' needs a GPU of compute capability 8.9 or later; use 'auto'")
    if architecture.indexer and config.true_on_policy:
        raise ValueError("true_on_policy: sparse attention is not batch-invariant; remove the option")
    backend = "triton" if config.true_on_policy else config.attention_backend
    if backend == "torch" or (backend == "auto" and not on_gpu()):
        return Forward
    if backend == "auto" and architecture.indexer:
        _suggest_sparse_kernels()
        return Forward
    if not runs_triton():
        raise ValueError(f"attention backend {backend!r} needs CUDA; use 'auto'")
    from megatron_rollout.engine.forward_fused import FlashForward, FlashMLAForward, FusedForward

    if config.true_on_policy:
        from megatron_rollout.engine.forward_exact import InvariantForward

        return InvariantForward
    if backend == "triton":
        return FusedForward
    if architecture.indexer:
        _require_flash_mla(config)
        return FlashMLAForward
    return FlashForward if _uses_flash_attention(config, architecture) else FusedForward


def _uses_flash_attention(config: EngineConfig, architecture: Architecture) -> bool:
    from megatron.core.transformer.attention import HAVE_FA4

    installed = on_gpu() and config.dtype != "float32" and importlib.util.find_spec("flash_attn") is not None
    served = installed and HAVE_FA4 and torch.cuda.get_device_capability()[0] in _FLASH_CAPABILITIES
    if served and not architecture.latent:
        return True
    if config.attention_backend == "flash":
        if not installed:
            raise ValueError(
                "attention backend 'flash' needs CUDA, a 16-bit dtype and the flash-attn-4 package; use 'auto'"
            )
        logger.warning(
            "Using Triton attention: FlashAttention needs version 4, compute capability 9 or 10, and a model without MLA."
        )
    return False


def _require_flash_mla(config: EngineConfig) -> None:
    served = on_gpu() and torch.cuda.get_device_capability()[0] in _FLASH_CAPABILITIES
    if not (served and importlib.util.find_spec("sgl_kernel") and config.cache_dtype == "bfloat16"):
        raise ValueError(
            "attention backend 'flash' with sparse attention needs compute capability 9 or 10, a bfloat16 KV cache and the "
            "sglang-kernel package; use 'triton'"
        )


@functools.cache
def _suggest_sparse_kernels() -> None:
    logger.warning(
        "Sparse attention runs in plain torch without CUDA graphs, which is slow. Its kernels have not been tested on "
        "a GPU; --rollout-attention-backend triton uses them."
    )
