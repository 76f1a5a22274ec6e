"""What `megatron_rollout.requests` of b584427 had in addition to `megatron_rollout.types`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from megatron_rollout.compat.deprecation import accept_old_order, add_members

FINISH_REASONS = ("stop", "length", "abort", "error")


class _RequestMembers:
    def resumed_from(self: Any, partial: Any) -> Any:
        """Return the request that continues the aborted output `partial`."""
        return replace(self, **{name: getattr(partial, name) for name in ("output_ids", "logprobs", "weight_versions")})


class _OutputMembers:
    @property
    def truncated(self: Any) -> bool:
        return self.finish_reason == "length"


def adapt(types: Any) -> None:
    add_members(types.GenerationRequest, _RequestMembers)
    add_members(types.GenerationOutput, _OutputMembers)
    order = """request_id prompt_ids output_ids logprobs finish_reason matched_stop weight_versions top_logprobs
        prompt_logprobs cached_tokens error cell"""
    accept_old_order(types.GenerationOutput, order, "error", (str,))
    accept_old_order(types.GenerationOutput, order, "cell", (int,))
