"""The FP8 KV cache in plain torch.

Each token has two float32 scales per KV head: of its key and its value, or with MLA of its latent and its RoPE key.
A scale maps the largest magnitude to that of FP8, and is written together with its values. So there is no calibration,
and no weight update can make a scale outdated.
"""

from __future__ import annotations

import torch
from torch import Tensor

FP8 = torch.float8_e4m3fn
_LARGEST = torch.finfo(FP8).max


def quantize(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return x [..., width] in FP8, and its scales [...]."""
    x = x.float()
    scales = x.abs().amax(-1).clamp_(min=1e-20) / _LARGEST
    return (x / scales[..., None]).to(FP8), scales


def read_places(
    cache: tuple[Tensor, Tensor],
    scales: tuple[Tensor, Tensor] | None,
    places: Tensor,
    dtype: torch.dtype,
    rank: int = 0,
) -> tuple[Tensor, Tensor]:
    """Return the keys and values [..., KV heads, width] in the slots `places` [...] of a layer's cache, dequantized if FP8.

    `rank` is the size of MLA's latent, and 0 for other attention.
    """
    at = places // cache[0].shape[1], places % cache[0].shape[1]
    keys = cache[0][at]
    values = keys if rank else cache[1][at]
    if scales is None:
        return keys, values
    parts = keys.tensor_split([rank], -1) if rank else (keys, values)
    first, second = ((part.float() * scale[at][..., None]).to(dtype) for part, scale in zip(parts, scales, strict=True))
    if rank:
        first = second = torch.cat((first, second), -1)
    return first, second
