"""What the driver tells the user about the policy's rollouts: a missing learning signal, a possible saving, or the gain."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Callable, Sequence

from trainer_hooks.frameworks.driver.lean_gain import LeanGain
from trainer_hooks.frameworks.driver.reward_signal import RewardSignal
from trainer_hooks.frameworks.driver.skipping import IS_LEAN, Omissions, zero_share
from trainer_hooks.frameworks.driver.step_advice import StepSavings
from trainer_hooks.frameworks.options.args import script_is_asynchronous
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.samples.zero_advantages import HAS_OMITTED, SavingAdvice, StepTimes

logger = logging.getLogger(__name__)


class StepFeedback:
    """Follows the rollouts that the policy's cells train. `measure` is as in `StepSavings`.

    Attributes:
        gain: It must see the events of the run.
    """

    def __init__(self, args: Namespace, omissions: Omissions, measure: Callable[[], Sequence[GpuMemory]]) -> None:
        self._args = args
        self._omissions = omissions
        self._signal = RewardSignal(args)
        self._has_told_gain = False
        self._advice = SavingAdvice(StepSavings(args, omissions.omittable, measure))
        self.gain = LeanGain(overlaps=script_is_asynchronous() or bool(view(args).max_rollouts_ahead))

    def lean_metrics(self, batch: Batch, steps: Sequence[Sequence[int]], times: StepTimes) -> dict[str, float]:
        """Record the times of a marked batch, and return what `metrics.jsonl` says about --lean-steps."""
        if not self._omissions.has_lean_rollouts:
            return {}
        self.gain.note_rollout(IS_LEAN in batch, self._omissions.compared_tokens(batch, steps), times)
        return {HAS_OMITTED: int(self._omissions.has_omitted(batch)), **self.gain.metrics()}

    def comment(self, batch: Batch, times: StepTimes, is_last: bool) -> None:
        """Log whatever is due after a rollout. A run that learns nothing is told nothing about its speed."""
        self._signal.see(batch)
        if self._signal.is_lost:
            return
        self._advice.note_rollout(times, zero_share(self._args, batch))
        if (is_last or IS_LEAN not in batch or not self._has_told_gain) and (gain := self.gain.describe()):
            self._has_told_gain = True
            logger.info("%s", gain)
