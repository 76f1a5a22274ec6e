"""The two flash-attn calls that megatron-core's dynamic engine makes, on whatever this machine has.

flash-attn 4 / 3 / 2 where installed (megatron-core finds them itself), else our Triton kernel on CUDA, else plain
torch. `install` puts the functions where megatron-core looks for them.

Both calls read a paged KV cache `[blocks, block_size, kv_heads, head_dim]` through a block table and are causal with
the last query aligned to the last key.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F

from megatron_rollout.model.layers.attention import varlen_attention


def install(backend: str = "auto", *, dtype: torch.dtype = torch.bfloat16, invariant: bool = False) -> str:
    """Choose the paged attention of this process. Returns the backend's name: flash, triton or torch.

    backend: auto | flash | triton | torch. auto takes the first that works here for tensors of `dtype` (flash-attn has no
    float32); with flash-attn 4, decoding then goes through our own kernel (returned as "flash+decode"). invariant: Triton's
    that gives a token the same bits in every batch. Raises ValueError where the chosen one cannot work here.
    """
    import megatron.core.transformer.attention as attention

    from megatron_rollout.device import on_gpu, runs_triton

    module: Any = attention
    _restore(module)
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
    module.is_fa_min_version = lambda *args, **kwargs: True
    module.HAVE_FA4 = module.HAVE_FA3 = False
    module.flash_attn_varlen_func = kernels.invariant_varlen if invariant else kernels.varlen
    module.flash_attn_with_kvcache = kernels.invariant_kvcache if invariant else kernels.kvcache
    return backend


_REPLACED = (
    "is_fa_min_version", "HAVE_FA3", "HAVE_FA4", "flash_attn4_varlen_func", "flash_attn_varlen_func",
    "flash_attn_with_kvcache",
)  # fmt: skip
_originals: dict[str, Any] = {}


def _restore(module: Any) -> None:
    """Undo an earlier choice: an engine built later in this process may ask for another backend."""
    if not _originals:
        _originals.update({name: getattr(module, name, None) for name in _REPLACED})
    for name, value in _originals.items():
        setattr(module, name, value)


def _wrap_flash_attn_4(module: Any, *, own_decode: bool) -> None:
    """Give megatron-core a flash-attn 4 that works on Hopper, where it has no split-KV and must be told so.

    own_decode: calls with one query a request go to our kernel.
    """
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

    module.flash_attn4_varlen_func = varlen_func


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
    """Prefill: packed queries [tokens, heads, d] over paged keys. Plain torch."""
    keys, values, q_lens, k_lens = [], [], [], []
    for q_len, k_len, blocks in zip(cu_q.diff().tolist(), cu_k.diff().tolist(), block_table, strict=False):
        if q_len:
            used = blocks[: -(-k_len // k.shape[1])].long()
            keys.append(k[used].flatten(0, 1)[:k_len])
            values.append(v[used].flatten(0, 1)[:k_len])
            q_lens.append(q_len)
            k_lens.append(k_len)
    out = torch.zeros_like(q)  # the last rows may be padding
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
    """Decode: q [requests, 1, heads, d] over paged keys. Plain torch, all requests in one call.

    Keys are gathered into [requests, longest, ...] and masked by length: one matrix product instead of a Python loop
    over requests, which is what decoding on a CPU is limited by.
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
        values.masked_fill(~mask[:, -1, None, :, None], 0),  # blocks never written may hold NaN; 0 x NaN is NaN
        attn_mask=mask[:, None],
        scale=softmax_scale,
        enable_gqa=q.shape[2] != k_cache.shape[2],
    )
    out[live] = attended.transpose(1, 2)
    return out
