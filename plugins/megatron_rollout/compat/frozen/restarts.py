"""The restart budget of b584427. Its successor is in `trainer_hooks.cells.supervision.fleet`."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace


class IllegalTransition(RuntimeError):
    """The cell's state does not allow the event."""


@dataclass(frozen=True)
class RestartPolicy:
    """Allows `max_restarts` within `window_steps` rollouts, with exponential backoff from the second one on."""

    max_restarts: int = 5
    window_steps: int = 100
    backoff_s: float = 1.0
    backoff_factor: float = 2.0
    backoff_max_s: float = 60.0

    def __post_init__(self) -> None:
        problems = []
        if self.max_restarts < 0:
            problems.append(f"max_restarts must be >= 0, got {self.max_restarts}")
        if self.window_steps < 1:
            problems.append(f"window_steps must be >= 1, got {self.window_steps}")
        if not (math.isfinite(self.backoff_s) and self.backoff_s >= 0):
            problems.append(f"backoff_s must be finite and >= 0, got {self.backoff_s}")
        if not self.backoff_factor >= 1:
            problems.append(f"backoff_factor must be >= 1, got {self.backoff_factor}")
        if not self.backoff_max_s >= self.backoff_s:
            problems.append(f"backoff_max_s ({self.backoff_max_s}) is below backoff_s ({self.backoff_s})")
        if problems:
            raise ValueError("; ".join(problems))


@dataclass(frozen=True)
class RestartLedger:
    """The rollouts at which a cell was restarted, and the number of restarts since its last useful work."""

    at_steps: tuple[int, ...] = ()
    consecutive: int = 0

    def allows(self, policy: RestartPolicy, step: int) -> bool:
        return len(self._within(policy, step)) < policy.max_restarts

    def delay_s(self, policy: RestartPolicy) -> float:
        if self.consecutive == 0:
            return 0.0
        grown = policy.backoff_s * policy.backoff_factor ** min(self.consecutive - 1, 64)
        return min(grown, policy.backoff_max_s)

    def restarted(self, policy: RestartPolicy, step: int) -> RestartLedger:
        return RestartLedger((*self._within(policy, step), step), self.consecutive + 1)

    def succeeded(self) -> RestartLedger:
        return self if self.consecutive == 0 else replace(self, consecutive=0)

    def _within(self, policy: RestartPolicy, step: int) -> tuple[int, ...]:
        return tuple(at for at in self.at_steps if at > step - policy.window_steps)
