"""The choice of paged attention for megatron-core's own dynamic engine. Our `Engine` does not use it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from megatron_rollout.engine.attention import reference
from megatron_rollout.patches import patched


def install(backend: str = "auto", *, dtype: torch.dtype = torch.bfloat16, invariant: bool = False) -> str:
    """Select the paged attention that megatron-core's dynamic engine uses in this process.

    Args:
        backend: "flash", "triton", "torch", or "auto" for the first of these that works.
        dtype: The activation dtype. flash-attn does not support float32.
        invariant: Use the batch-invariant Triton kernels.

    Returns:
        The selected backend, or "flash+decode" for FlashAttention 4 with our decode kernel.

    Raises:
        ValueError: The backend is not available.
    """
    import megatron.core.transformer.attention as attention

    from megatron_rollout.device import on_gpu, runs_triton

    module: Any = attention
    _installed.close()
    flash_works = on_gpu() and dtype != torch.float32
    has_flash_4 = flash_works and getattr(module, "HAVE_FA4", False)
    has_flash = has_flash_4 or (flash_works and module.flash_attn_with_kvcache is not None)
    if invariant:
        backend = "triton"
    if backend == "auto":
        if has_flash_4:
            _wrap_flash_attn_4(module, own_decode=True)
            return "flash+decode"
        backend = "flash" if has_flash else ("triton" if on_gpu() else "torch")
    if backend == "flash":
        if not has_flash:
            raise ValueError(
                "attention backend 'flash' needs CUDA, a 16-bit dtype and a flash-attn package (4, 3 or 2)"
            )
        if has_flash_4:
            _wrap_flash_attn_4(module, own_decode=False)
        return backend
    varlen: Callable[..., torch.Tensor]
    kvcache: Callable[..., torch.Tensor]
    if backend == "triton":
        if not runs_triton():
            raise ValueError("attention backend 'triton' needs CUDA")
        from megatron_rollout.compat.frozen import decode_attention, paged_attention

        varlen = paged_attention.invariant_varlen if invariant else paged_attention.varlen
        kvcache = decode_attention.invariant_kvcache if invariant else decode_attention.kvcache
    else:
        varlen = reference.varlen
        kvcache = reference.kvcache
    reason = "Run megatron-core's own engine without flash-attn."
    for name, replacement in {
        "is_fa_min_version": lambda *args, **kwargs: True,
        "HAVE_FA3": False,
        "HAVE_FA4": False,
        "flash_attn_varlen_func": varlen,
        "flash_attn_with_kvcache": kvcache,
    }.items():
        _installed.enter_context(patched(module, name, replacement, reason=reason))
    return backend


#: The patches of the current backend, which the next `install` undoes.
_installed = ExitStack()


def _wrap_flash_attn_4(module: Any, *, own_decode: bool) -> None:
    """Wrap FlashAttention 4, which has no split-KV on Hopper. With `own_decode`, decoding uses our kernel."""
    from flash_attn.cute import flash_attn_varlen_func

    one_split = torch.cuda.get_device_capability()[0] == 9

    def varlen_func(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, **kwargs: Any) -> Any:
        decodes = kwargs["max_seqlen_q"] == 1 and q.shape[0] == kwargs["seqused_k"].shape[0]
        if own_decode and decodes and kwargs["window_size"] == (-1, -1) and k.shape[1] >= 16:
            from megatron_rollout.compat.frozen.decode_attention import decode

            return decode(q, k, v, kwargs["seqused_k"], kwargs["page_table"], kwargs["softmax_scale"]), None
        if one_split:
            kwargs["num_splits"] = 1
        return flash_attn_varlen_func(q, k, v, **kwargs)

    reason = "Turn off split-KV on Hopper, where FlashAttention 4 lacks it."
    _installed.enter_context(patched(module, "flash_attn4_varlen_func", varlen_func, reason=reason))


class _FusedForwardMembers:
    @property
    def attention(self: Any) -> Any:
        """The kernels of the first attention layer, or None in a pipeline stage with only Gated DeltaNet layers."""
        from megatron_rollout.engine.attention.fused import FusedAttention

        cores = (getattr(layer, "core", layer) for layer in self.attention_layers.values())
        return next((core.kernel for core in cores if isinstance(core, FusedAttention)), None)
