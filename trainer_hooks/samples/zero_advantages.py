"""What all trainers share of leaving out work without a gradient: the corrected means, the hint that advises it,
and the warning for a run in which no work has one.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from statistics import fmean
from typing import NamedTuple

logger = logging.getLogger(__name__)

SKIP = "--skip-zero-advantages"
LEAN = "--lean-steps"
#: The metric for the fraction of a rollout's tokens that are in samples whose advantage is zero.
SHARE = "rollout/zero_advantage_share"
#: This ends the name of a metric that covers only the trained samples.
OF_TRAINED = "_of_trained"

#: The entries of `metrics.jsonl` with --lean-steps: 1 if the rollout has omitted work and otherwise 0, the seconds that
#: the launch has saved so far, and their ratio to the elapsed time.
HAS_OMITTED, SAVED_TIME, SAVED_RATIO = "lean/has_omitted", "lean/saved_time", "lean/saved_ratio"
#: A warning comes after this many consecutive rollouts whose rewards give no learning signal.
PATIENCE = 3

#: A step's metrics that do not depend on whether samples with zero advantage are trained.
_UNCHANGED = ("loss", "pg_loss", "grad_norm", "lr")
#: The hint averages this many rollouts.
_ROLLOUTS = 3
#: The hint is logged if its options would together save more than this fraction of a step.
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


def named_of_trained(metrics: Mapping[str, float], trained_share: float = 1.0) -> dict[str, float]:
    """Add `OF_TRAINED` to the names of a step's metrics that depend on which samples are trained.

    Those metrics are left out if `trained_share` is 0.
    """
    return {
        name if name in _UNCHANGED else name + OF_TRAINED: value
        for name, value in metrics.items()
        if trained_share or name in _UNCHANGED
    }


class StepTimes(NamedTuple):
    """The durations of one rollout, in seconds.

    `step_s` is the whole iteration, and `generation_s` its generation. `passes_s` covers the trainer's forward and
    backward passes, and includes `reference_s` and `old_logprobs_s`. `offload_s` moves the trainer off the GPU and back.
    `trainer_s` is the framework's `perf/train_time`, which also covers loading the reference weights.
    """

    step_s: float
    generation_s: float
    passes_s: float
    reference_s: float
    old_logprobs_s: float = 0.0
    offload_s: float = 0.0
    trainer_s: float = 0.0


class Saving(NamedTuple):
    """A change of options, the seconds that it saves in the trainer, and why the run can have it."""

    change: str
    seconds: float
    reason: str


class SavingAdvice:
    """Logs one hint, at most once, with the changes of options that would shorten the run's steps.

    Args:
        savings: Returns the possible changes, given the recent rollouts' mean times and mean fraction of zero-advantage
            tokens. Each one's seconds must exclude those that the earlier ones save.
    """

    def __init__(self, savings: Callable[[StepTimes, float], Iterable[Saving]]) -> None:
        self._savings = savings
        self._is_first = True
        self._is_logged = False
        self._rollouts: deque[tuple[StepTimes, float]] = deque(maxlen=_ROLLOUTS)

    def note_rollout(self, times: StepTimes, share: float) -> None:
        """Record a rollout's times and its fraction of zero-advantage tokens, and log the hint if it is due.

        The first rollout after a launch is ignored, because it compiles kernels.
        """
        if not self._is_first and times.step_s > 0:
            self._rollouts.append((times, share))
        self._is_first = False
        if len(self._rollouts) == _ROLLOUTS and not self._is_logged:
            all_times, shares = zip(*self._rollouts, strict=True)
            means = StepTimes(*map(fmean, zip(*all_times, strict=True)))
            self._advise(means, [saving for saving in self._savings(means, fmean(shares)) if saving.seconds > 0])

    def _advise(self, times: StepTimes, savings: Sequence[Saving]) -> None:
        # A step cannot get shorter than its generation, for which an asynchronous script still waits.
        saved_s = min(sum(saving.seconds for saving in savings), times.step_s - times.generation_s)
        if saved_s > max(_WORTHWHILE * times.step_s, _LEAST_SAVED_S):
            self._is_logged = True
            changes = " ".join(f"{change} to save up to {seconds:.1f} s: {why}." for change, seconds, why in savings)
            logger.warning(
                "A step takes %.1f s, and could be up to %.0f %% shorter with the same gradient. %s",
                times.step_s, 100 * saved_s / times.step_s, changes,
            )  # fmt: skip


class SignalStreak:
    """Counts the consecutive rollouts whose rewards favor no response, and warns after `patience`, 30 and 300 of them."""

    def __init__(self, patience: int = PATIENCE) -> None:
        self._patience = patience
        self._rewards: Set[float] = set()
        self._rollouts = 0

    @property
    def is_lost(self) -> bool:
        """Whether the warning applies now. Advice on speed would then only help to learn nothing faster."""
        return self._rollouts >= self._patience

    def note_rewards(self, rewards: Set[float], explain: Callable[[], str]) -> None:
        """Record a rollout's distinct rewards, which are group-relative if the estimator uses groups.

        The advantages would hide the lack of a signal behind a critic's errors or a KL penalty. `explain` returns the
        sentences on the likely cause.
        """
        self._rollouts = (self._rollouts if len(self._rewards | rewards) <= 1 else 0) + (len(rewards) <= 1)
        self._rewards = rewards
        if self._rollouts in (self._patience, 10 * PATIENCE, 100 * PATIENCE):
            logger.warning(
                "The reward favored no response in the last %d rollouts, so it teaches nothing. %s",
                self._rollouts,
                explain(),
            )


def cause_of_equal_rewards(highest_reward: float, are_all_truncated: bool) -> str:
    """Return the likely reason why different responses to a prompt get the same reward."""
    if highest_reward > 0:
        return "All responses to a prompt get the same reward: the task is too easy, or the reward too coarse."
    if are_all_truncated:
        return "Every response is cut off: raise --rollout-max-response-len, or apply the chat template."
    return "No response earns a reward: the reward expects another format, or the task is too hard."
