"""`RotaryTable.append`, with which megatron-core's own dynamic engine rotates keys as it writes them to the cache."""

from __future__ import annotations

from typing import Any

import torch
import triton
import triton.language as tl

from megatron_rollout.kernels.rope import _rotated


@triton.jit
def _append(
    K, V, K_CACHE, V_CACHE, COS, SIN, POSITION, BLOCK, PLACE,
    k_token, k_head, v_token, v_head, c_block, c_place, c_head,
    HEADS: tl.constexpr, HALF: tl.constexpr, HEADS_PAD: tl.constexpr, HALF_PAD: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    position = tl.load(POSITION + token).to(tl.int64)
    heads = tl.arange(0, HEADS_PAD)[:, None]
    dims = tl.arange(0, HALF_PAD)[None]
    real = (heads < HEADS) & (dims < HALF)
    cos = tl.load(COS + position * HALF + dims, mask=dims < HALF, other=0.0).to(tl.float32)
    sin = tl.load(SIN + position * HALF + dims, mask=dims < HALF, other=0.0).to(tl.float32)
    place = tl.load(BLOCK + token).to(tl.int64) * c_block + tl.load(PLACE + token).to(tl.int64) * c_place
    k = K + token * k_token + heads * k_head + dims
    a, b = _rotated(
        tl.load(k, mask=real, other=0.0), tl.load(k + HALF, mask=real, other=0.0), cos, sin, K.dtype.element_ty
    )
    to = place + heads * c_head + dims
    tl.store(K_CACHE + to, a.to(K_CACHE.dtype.element_ty), mask=real)
    tl.store(K_CACHE + to + HALF, b.to(K_CACHE.dtype.element_ty), mask=real)
    v = V + token * v_token + heads * v_head + dims
    tl.store(V_CACHE + to, tl.load(v, mask=real, other=0.0).to(V_CACHE.dtype.element_ty), mask=real)
    tl.store(V_CACHE + to + HALF, tl.load(v + HALF, mask=real, other=0.0).to(V_CACHE.dtype.element_ty), mask=real)


class _RotaryMembers:
    def append(
        self: Any,
        k: torch.Tensor,
        v: torch.Tensor,
        k_cache: torch.Tensor,
        v_cache: torch.Tensor,
        positions: torch.Tensor,
        blocks: torch.Tensor,
        places: torch.Tensor,
    ) -> None:
        """Rotate the keys of n tokens, and write them and the values to the cache.

        Args:
            k, v: [n, kv_heads, dim].
            k_cache, v_cache: [blocks, block size, kv_heads, dim], with equal strides.
            positions: [n], each token's position in its sequence.
            blocks: [n], each token's cache block.
            places: [n], each token's offset in that block.
        """
        n, heads, dim = k.shape
        self._check(dim, k)
        if k_cache.stride() != v_cache.stride() or k_cache.stride(-1) != 1 or v.stride(-1) != 1:
            raise ValueError("key and value caches must have equal strides, and the head dimension must be contiguous")
        if n:
            _append[(n,)](
                k, v, k_cache, v_cache, self.cos, self.sin, positions, blocks, places,
                k.stride(0), k.stride(1), v.stride(0), v.stride(1), *k_cache.stride()[:3],
                HEADS=heads, HALF=dim // 2,
                HEADS_PAD=triton.next_power_of_2(heads), HALF_PAD=triton.next_power_of_2(dim // 2), num_warps=1,
                enable_fp_fusion=False,
            )  # fmt: skip
