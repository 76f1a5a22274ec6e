"""After which rollouts a run saves, and how long each checkpoint stays.

The script saves by its own options, which keep the framework's meaning. Saves for recovery come in between.
"""

from __future__ import annotations

from argparse import Namespace
from enum import StrEnum

from trainer_hooks.frameworks.settings import Settings, option


class Kept(StrEnum):
    """Until which later checkpoint of all roles a checkpoint stays."""

    ALWAYS = "always"
    UNTIL_NEXT_OF_SCRIPT = "until_next_of_script"
    #: A save for recovery.
    UNTIL_NEXT = "until_next"


def script_saves_after(args: Namespace, rollout: int) -> bool:
    """Return whether the framework's script saves after a rollout. Miles' can also do so on request, after any other."""
    if not (interval := option(args, "save_interval")):
        return False
    rollouts = option(args, "num_rollout")
    epochs = None if Settings(args).ignores_epochs else option(args, "num_epoch")
    per_epoch = rollouts and rollouts // (epochs or 1)
    return any(period and (rollout + 1) % period == 0 for period in (interval, rollouts, per_epoch))


def is_recovery_due(args: Namespace, rollout: int) -> bool:
    """Return whether --recovery-save-interval wants a checkpoint of this rollout."""
    interval = option(args, "recovery_save_interval")
    return bool(interval) and (rollout + 1) % interval == 0


def is_retained(rollout: int, retain_interval: int, save_interval: int) -> bool:
    """Return whether --save-retain-interval keeps one of the script's checkpoints for good.

    Megatron keeps the multiples of `retain_interval`. If that exceeds `save_interval`, the rollouts before them stay too,
    because the frameworks evaluate after those.
    """
    return rollout % retain_interval == 0 or (retain_interval > save_interval and (rollout + 1) % retain_interval == 0)


def how_long_kept(args: Namespace, rollout: int, *, for_recovery: bool) -> Kept:
    """Return how long a role with these options keeps its checkpoint of a rollout."""
    if for_recovery:
        return Kept.UNTIL_NEXT
    retain_interval = option(args, "save_retain_interval")
    if retain_interval and not is_retained(rollout, retain_interval, option(args, "save_interval") or 1):
        return Kept.UNTIL_NEXT_OF_SCRIPT
    return Kept.ALWAYS
