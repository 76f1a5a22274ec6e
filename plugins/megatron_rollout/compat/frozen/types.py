"""What `megatron_rollout.requests` of b584427 had in addition to `megatron_rollout.types`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

FINISH_REASONS = ("stop", "length", "abort", "error")


class _RequestMembers:
    def resumed_from(self: Any, partial: Any) -> Any:
        """Return the request that continues the aborted output `partial`."""
        return replace(self, **{name: getattr(partial, name) for name in ("output_ids", "logprobs", "weight_versions")})


class _SpecMembers:
    @property
    def dtype(self: Any) -> str:
        return self.engine.dtype


class _OutputMembers:
    @property
    def truncated(self: Any) -> bool:
        return self.finish_reason == "length"
