"""Tell after which rollouts a run saves.

The script saves by its own options, which keep the framework's meaning. Recovery saves come in between.
"""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

#: The --save-interval of a script that has none. The frameworks then save only after the last rollout, or each epoch.
ONLY_AT_THE_END = 2**31 - 1


def script_saves_after(args: Namespace, rollout: int) -> bool:
    """Return whether the framework's script is scheduled to save after a rollout. Miles can also save on request."""
    options = view(args)
    if not (interval := options.save_interval):
        return False
    rollouts = options.num_rollout
    epochs = None if Settings(args).ignores_epochs else options.num_epoch
    per_epoch = rollouts and rollouts // (epochs or 1)
    return any(period and (rollout + 1) % period == 0 for period in (interval, rollouts, per_epoch))


def is_recovery_due(args: Namespace, rollout: int) -> bool:
    """Return whether --recovery-save-interval asks for a checkpoint of this rollout."""
    interval = view(args).recovery_save_interval
    return bool(interval) and (rollout + 1) % interval == 0
