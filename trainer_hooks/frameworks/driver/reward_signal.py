"""Warn when the rewards of a run with trainer cells favor no response."""

from __future__ import annotations

from argparse import Namespace
from numbers import Real

from trainer_hooks.frameworks.driver.skipping import zero_advantage_rows
from trainer_hooks.frameworks.options.rules import GROUP_ESTIMATORS
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.samples.zero_advantages import SignalStreak, cause_of_equal_rewards


class RewardSignal(SignalStreak):
    """Watches the batches of slime or Miles. It ignores a run that learns from anything other than its rewards."""

    def __init__(self, args: Namespace) -> None:
        super().__init__()
        self._args = args

    def see(self, batch: Batch) -> None:
        """Check one rollout's batch for a learning signal."""
        args, rewards = self._args, batch.get("rewards", ())
        if _learns_from_rewards(args) and len(rewards) and all(isinstance(reward, Real) for reward in rewards):
            zeros = zero_advantage_rows(args, batch)  # Rounding errors are no signal.
            distinct = {0.0 if row in zeros else float(reward) for row, reward in enumerate(rewards)}
            self.note_rewards(distinct, lambda: f"{_cause(args, batch)} The dashboard shows the responses.")


def _learns_from_rewards(args: Namespace) -> bool:
    options = view(args)
    distills = options.use_opd or options.advantage_estimator == "on_policy_distillation"
    has_own_advantages = options.custom_advantage_function_path or options.rollout_data_postprocess_path
    return options.loss_type == "policy_loss" and not (distills or has_own_advantages)


def _cause(args: Namespace, batch: Batch) -> str:
    options = view(args)
    if options.n_samples_per_prompt == 1 and options.advantage_estimator in GROUP_ESTIMATORS:
        return "With --n-samples-per-prompt 1, the baseline cancels every reward. Give 2 or more."
    if options.rollout_temperature == 0 or options.rollout_top_k == 1:
        return "Greedy rollouts give every prompt one response. Raise --rollout-temperature and --rollout-top-k."
    highest = max((float(reward) for reward in batch.get("raw_reward", ()) if isinstance(reward, Real)), default=0.0)
    cause = cause_of_equal_rewards(highest, all(batch.get("truncated", [False])))
    if highest > 0 or options.custom_rm_path:
        return cause
    remedy = "Check --rm-type and --label-key."
    if options.rm_type == "deepscaler":
        remedy = "--rm-type deepscaler gives 0 to a response without </think>. Also check --label-key."
    return f"{cause} {remedy}"
