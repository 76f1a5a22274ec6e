"""The methods and properties that `Sample` had in b584427, which a custom reward function may use."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


class _SampleMembers:
    @property
    def effective_response_length(self: Any) -> int:
        return self.response_length if self.loss_mask is None else sum(self.loss_mask)

    @property
    def oldest_weight_version(self: Any) -> int | None:
        return min((int(v[1] if isinstance(v, list | tuple) else v) for v in self.weight_versions), default=None)

    def get_reward_value(self: Any, args: Any) -> Any:
        key = getattr(args, "reward_key", None)
        return self.reward[key] if key and isinstance(self.reward, Mapping) else self.reward

    def validate(self: Any) -> None:
        if not 0 <= self.response_length <= len(self.tokens):
            raise ValueError(
                f"sample {self.index}: response_length {self.response_length} with {len(self.tokens)} tokens"
            )
        for name in ("loss_mask", "rollout_log_probs", "teacher_log_probs"):
            if (value := getattr(self, name)) is not None and len(value) != self.response_length:
                raise ValueError(f"sample {self.index}: {len(value)} {name} for {self.response_length} response tokens")
