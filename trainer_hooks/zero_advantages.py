"""The parts of `--skip-zero-advantages` that all trainers share: correcting mean metrics, and recommending the option."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping
from statistics import fmean
from typing import NamedTuple

logger = logging.getLogger(__name__)

SKIP = "--skip-zero-advantages"
#: The metric for the fraction of a rollout's tokens that are in samples whose advantage is zero.
SHARE = "rollout/zero_advantage_share"

#: A step's metrics that do not depend on whether samples with zero advantage are trained.
_UNCHANGED = ("loss", "pg_loss", "grad_norm", "lr")
#: The advice averages this many rollouts.
_ROLLOUTS = 3
#: The option is recommended if it would save more than this fraction of a step.
_WORTHWHILE = 0.1
#: Smaller savings are not reported, because the time of such short passes hardly depends on the samples.
_LEAST_SAVED_S = 1.0


def means_of_trained(metrics: Mapping[str, float], trained_share: float) -> dict[str, float]:
    """Rescale a step's mean metrics, in which skipped samples count as 0, to means over the trained samples only.

    Args:
        trained_share: The trained samples' fraction of the weight in those means. If it is 0, the means are left out.
    """
    return {
        name: value if name in _UNCHANGED else value / trained_share
        for name, value in metrics.items()
        if trained_share or name in _UNCHANGED
    }


class StepTimes(NamedTuple):
    """The durations of one rollout, in seconds.

    `step_s` is the whole iteration, and `generation_s` its generation. `passes_s` covers the trainer's forward and
    backward passes, and includes the reference model's pass, `reference_s`.
    """

    step_s: float
    generation_s: float
    passes_s: float
    reference_s: float

    def saved_s(self, seconds: float) -> float:
        """Return how much shorter the step gets if the trainer saves `seconds`.

        The step cannot get shorter than its generation, for which an asynchronous script still waits.
        """
        return max(0.0, min(seconds, self.step_s - self.generation_s))


class SavingAdvice:
    """Logs two hints on saving training time, each at most once.

    One says how much time `--skip-zero-advantages` would save. The other says what the reference model's forward pass
    costs, if that pass does not affect the gradient.

    Args:
        can_skip: Returns whether the run could turn the option on. It is called at most once.
        has_idle_reference: Whether the reference model's logprobs serve only a metric.
    """

    def __init__(self, can_skip: Callable[[], bool], has_idle_reference: bool) -> None:
        self._can_skip: Callable[[], bool] | None = can_skip
        self._has_idle_reference = has_idle_reference
        self._is_first = True
        self._rollouts: deque[tuple[StepTimes, float]] = deque(maxlen=_ROLLOUTS)

    def note_rollout(self, times: StepTimes, share: float) -> None:
        """Record a rollout's times and its fraction of zero-advantage tokens, and log any hint that is due.

        The first rollout after a launch is ignored, because it compiles kernels.
        """
        if not self._is_first and times.step_s > 0:
            self._rollouts.append((times, share))
        self._is_first = False
        if len(self._rollouts) == _ROLLOUTS:
            step_s = fmean(times.step_s for times, _ in self._rollouts)
            self._advise_skipping(step_s)
            self._advise_on_reference(step_s)

    def _advise_skipping(self, step_s: float) -> None:
        saved_s = fmean(times.saved_s(share * times.passes_s) for times, share in self._rollouts)
        if self._can_skip is None or saved_s <= max(_WORTHWHILE * step_s, _LEAST_SAVED_S):
            return
        can_skip, self._can_skip = self._can_skip, None
        if can_skip():
            logger.warning(
                "In the last %d rollouts, %.0f %% of the tokens were in samples whose advantage is zero. %s gives the "
                "same gradient without training them, and would save up to %.0f %% of a step.",
                _ROLLOUTS, 100 * fmean(share for _, share in self._rollouts), SKIP, 100 * saved_s / step_s,
            )  # fmt: skip

    def _advise_on_reference(self, step_s: float) -> None:
        reference_s = fmean(times.reference_s for times, _ in self._rollouts)
        if self._has_idle_reference and reference_s:
            self._has_idle_reference = False
            logger.warning(
                "The reference model's pass takes %.1f s of a step of %.1f s. With --kl-loss-coef 0 it only gives a "
                "metric, so you get the same gradient without --use-kl-loss.", reference_s, step_s,
            )  # fmt: skip
