"""YaRN's attention temperature for models whose RoPE rotates only a part of each head."""

from __future__ import annotations

from typing import Any

import torch


def with_rotary_scale(attention: Any, rotated: int, scale: float) -> Any:
    """Subclass `attention` so that it multiplies the first `rotated` dimensions of each query by `scale`.

    Rotation is linear, so this gives the same scores as multiplying cosine and sine by the square root of `scale`.
    """

    class YarnAttention(attention):
        def get_query_key_value_tensors(self, *args: Any, **kwargs: Any) -> tuple[torch.Tensor, ...]:
            query, *rest = super().get_query_key_value_tensors(*args, **kwargs)
            return torch.cat([query[..., :rotated] * scale, query[..., rotated:]], -1), *rest

    return YarnAttention
