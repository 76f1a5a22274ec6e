"""Estimate the trainer's seconds that `--lean-steps` has saved in this launch, from the run's own complete rollouts.

Only `perf/train_time` is compared. A whole step includes the preceding save and evaluation, which the usual intervals put
into the complete rollouts, so comparing steps would show a gain even in a run that omits nothing.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from statistics import median

from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.options.lean_steps import WARM_UP_ROLLOUTS
from trainer_hooks.samples.zero_advantages import LEAN, SAVED_RATIO, SAVED_TIME, StepTimes


@dataclass
class _Totals:
    """The counted rollouts that the same number of cells has trained."""

    complete_s_per_token: list[float] = field(default_factory=list)
    lean_tokens: int = 0
    lean_s: float = 0.0
    elapsed_s: float = 0.0
    rollouts: int = 0


class LeanGain:
    """Compares each lean rollout with the median time per token of the complete ones.

    Args:
        overlaps: Whether the script generates while it trains. The saved seconds may then not shorten the run.
    """

    def __init__(self, overlaps: bool) -> None:
        self._overlaps = overlaps
        self._totals_by_cells: dict[int, _Totals] = defaultdict(_Totals)
        self._rollouts = self._cells = 0
        self._is_disturbed = False

    def see(self, event: Event) -> None:
        """Follow the event log. A retry repeats or skips passes, and a replacement compiles kernels again."""
        if event.kind == "attempt" and event["role"] == "actor":
            self._cells = len(event["cells"])
        elif event.kind == "heal" or (event.kind == "decision" and event["decision"] != "commit"):
            self._is_disturbed = True

    def note_rollout(self, is_lean: bool, tokens: int, times: StepTimes) -> None:
        """Record a trained rollout. For a lean one, `tokens` are those that it would train without --lean-steps."""
        self._rollouts += 1
        is_disturbed, self._is_disturbed = self._is_disturbed, False
        if self._rollouts <= WARM_UP_ROLLOUTS or is_disturbed or not (tokens and times.trainer_s and times.step_s):
            return
        totals = self._totals_by_cells[self._cells]
        totals.rollouts += 1
        totals.elapsed_s += times.step_s
        if is_lean:
            totals.lean_tokens += tokens
            totals.lean_s += times.trainer_s
        else:
            totals.complete_s_per_token.append(times.trainer_s / tokens)

    def metrics(self) -> dict[str, float]:
        """Return the estimate so far, or {} until a complete rollout and a lean one have been counted."""
        if not (comparable := self._comparable()):
            return {}
        saved_s = sum(median(totals.complete_s_per_token) * totals.lean_tokens - totals.lean_s for totals in comparable)
        if self._overlaps:
            return {SAVED_TIME: saved_s}
        return {SAVED_TIME: saved_s, SAVED_RATIO: saved_s / sum(totals.elapsed_s for totals in comparable)}

    def describe(self) -> str:
        """Return the estimate as sentences for the run's output, or "" if there is none yet."""
        if not (metrics := self.metrics()):
            return ""
        rollouts = sum(totals.rollouts for totals in self._comparable())
        saving = f"{LEAN} has saved about {metrics[SAVED_TIME]:z.1f} s of the trainer's time in {rollouts} rollouts."
        if self._overlaps:
            return f"{saving} Generation runs meanwhile, so the run may have gained less."
        return f"{saving} They ran {1 + metrics[SAVED_RATIO]:.2f} times as fast as they would have without it."

    def _comparable(self) -> list[_Totals]:
        return [totals for totals in self._totals_by_cells.values() if totals.complete_s_per_token and totals.lean_s]
