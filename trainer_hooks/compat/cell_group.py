"""The `backend` and `bucket_bytes` arguments that `CrossCellGroup` had in b584427."""

from __future__ import annotations

from typing import Any

from megatron_rollout.compat.deprecation import warn, wrap


def adapt(group: Any) -> None:
    @wrap(group.CrossCellGroup, "__init__")
    def init(
        original: Any, self: Any, *args: Any, backend: str | None = None, bucket_bytes: int | None = None, **kwargs: Any
    ) -> None:
        original(self, *args, **{name: value for name, value in kwargs.items() if value is not None})
        self.backend = "nccl" if self.device.type == "cuda" else "gloo"
        if backend is not None:
            warn("CrossCellGroup(backend=...)")
            if backend != self.backend:
                raise ValueError(f"backend must be {self.backend!r} for the device {self.device}, got {backend!r}")
        if bucket_bytes is not None:
            warn("CrossCellGroup(bucket_bytes=...)")
            if bucket_bytes < 64:
                raise ValueError(f"bucket_bytes must be at least 64, got {bucket_bytes}")
            self.piece_bytes = bucket_bytes // 16 * 16
