"""Paged attention in plain torch, and backend selection for megatron-core's own dynamic engine.

`varlen` and `kvcache` follow flash-attn's interface. Both read a KV cache [blocks, block_size, kv_heads, head_dim]
through a block table, and are causal with the last query aligned to the last key. Our `Engine` does not call `install`.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
import torch.nn.functional as F

from megatron_rollout.model.layers.attention import varlen_attention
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
    if backend == "triton":
        if not runs_triton():
            raise ValueError("attention backend 'triton' needs CUDA")
        from megatron_rollout.kernels import attention as kernels
    else:
        import megatron_rollout.engine.paged_attention as kernels  # type: ignore[no-redef]
    reason = "Run megatron-core's own engine without flash-attn."
    for name, replacement in {
        "is_fa_min_version": lambda *args, **kwargs: True,
        "HAVE_FA3": False,
        "HAVE_FA4": False,
        "flash_attn_varlen_func": kernels.invariant_varlen if invariant else kernels.varlen,
        "flash_attn_with_kvcache": kernels.invariant_kvcache if invariant else kernels.kvcache,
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
            from megatron_rollout.kernels.attention import decode

            return decode(q, k, v, kwargs["seqused_k"], kwargs["page_table"], kwargs["softmax_scale"]), None
        if one_split:
            kwargs["num_splits"] = 1
        return flash_attn_varlen_func(q, k, v, **kwargs)

    reason = "Turn off split-KV on Hopper, where FlashAttention 4 lacks it."
    _installed.enter_context(patched(module, "flash_attn4_varlen_func", varlen_func, reason=reason))


def varlen(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    cu_q: torch.Tensor,
    cu_k: torch.Tensor,
    max_q: int,
    max_k: int,
    *,
    block_table: torch.Tensor,
    softmax_scale: float | None = None,
    **_: Any,
) -> torch.Tensor:
    """Compute prefill attention of packed queries [tokens, heads, d] over the paged KV cache in plain torch."""
    keys, values, q_lens, k_lens = [], [], [], []
    for q_len, k_len, blocks in zip(cu_q.diff().tolist(), cu_k.diff().tolist(), block_table, strict=False):
        if q_len:
            used = blocks[: -(-k_len // k.shape[1])].long()
            keys.append(k[used].flatten(0, 1)[:k_len])
            values.append(v[used].flatten(0, 1)[:k_len])
            q_lens.append(q_len)
            k_lens.append(k_len)
    out = torch.zeros_like(q)  # The last rows may be padding.
    if keys:
        packed = q[: sum(q_lens)], torch.cat(keys), torch.cat(values)
        out[: sum(q_lens)] = varlen_attention(*packed, q_lens, k_lens, softmax_scale)
    return out


def kvcache(
    q: torch.Tensor,
    k_cache: torch.Tensor,
    v_cache: torch.Tensor,
    cache_seqlens: torch.Tensor,
    *,
    block_table: torch.Tensor,
    softmax_scale: float | None = None,
    **_: Any,
) -> torch.Tensor:
    """Compute decode attention of q [requests, 1, heads, d] over the paged KV cache in plain torch.

    Keys are gathered into [requests, longest, ...] and masked by length. One batched product replaces a Python loop
    over requests, which would be the bottleneck on a CPU.
    """
    out = torch.zeros_like(q)
    live = (cache_seqlens > 0).nonzero(as_tuple=True)[0]
    if live.numel() == 0:
        return out
    lengths = cache_seqlens[live].long()
    longest, block_size = int(lengths.max()), k_cache.shape[1]
    blocks = block_table[live, : (longest + block_size - 1) // block_size].long().clamp_(min=0)
    keys = k_cache[blocks].flatten(1, 2)[:, :longest].transpose(1, 2)
    values = v_cache[blocks].flatten(1, 2)[:, :longest].transpose(1, 2)
    cols, sq = torch.arange(longest, device=q.device), q.shape[1]
    rows = lengths[:, None] - sq + torch.arange(sq, device=q.device)
    mask = cols <= rows[..., None]
    attended = F.scaled_dot_product_attention(
        q[live].transpose(1, 2),
        keys,
        values.masked_fill(~mask[:, -1, None, :, None], 0),  # Unwritten blocks may hold NaN, and 0 x NaN is NaN.
        attn_mask=mask[:, None],
        scale=softmax_scale,
        enable_gqa=q.shape[2] != k_cache.shape[2],
    )
    out[live] = attended.transpose(1, 2)
    return out
