"""What `megatron_rollout.requests` of b584427 had in addition to `megatron_rollout.types`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from megatron_rollout.compat.deprecation import accept_old_order, accept_removed_fields, add_members, warn, wrap

FINISH_REASONS = ("stop", "length", "abort", "error")
_SPEC_FIELDS = dict(initial_version=0, keep_prefix_cache=False, model_overrides=None, discard_weights=False)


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


def adapt(types: Any) -> None:
    """Extend the classes of the module `megatron_rollout.types`."""

    @wrap(types.RolloutSpec, "__init__")
    def init(original: Any, self: Any, *args: Any, dtype: str | None = None, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        if dtype is not None:
            warn("RolloutSpec(dtype=...)")
            vars(self).update(engine=replace(self.engine, dtype=dtype))

    accept_removed_fields(types.RolloutSpec, _SPEC_FIELDS)
    order = """hf_checkpoint engine tp pp sequence_parallel dtype load_weights initial_version releasable_weights
        keep_prefix_cache model_overrides"""
    accept_old_order(types.RolloutSpec, order, "dtype", (str,))
    add_members(types.RolloutSpec, _SpecMembers)
    add_members(types.GenerationRequest, _RequestMembers)
    add_members(types.GenerationOutput, _OutputMembers)
    order = """request_id prompt_ids output_ids logprobs finish_reason matched_stop weight_versions top_logprobs
        prompt_logprobs cached_tokens error cell"""
    accept_old_order(types.GenerationOutput, order, "error", (str,))
    accept_old_order(types.GenerationOutput, order, "cell", (int,))
