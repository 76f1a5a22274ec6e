"""Make slime's rollout manager save the dataset position early, as `checkpoints/data_position.py` describes."""

from __future__ import annotations

import contextlib
import functools
import logging
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.checkpoints.data_position import is_save_planned
from trainer_hooks.frameworks.checkpoints.directories import is_full, position_file
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples, has_stock_data_source
from trainer_hooks.frameworks.checkpoints.retention import taken_path
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import flattened

logger = logging.getLogger(__name__)


def _script_saves_after(manager: Any, args: Namespace, rollout_id: int) -> bool:
    """Return whether the script is scheduled to save after a rollout. With --num-epoch, the manager has no --num-rollout."""
    rollouts = view(args).num_rollout or manager.get_num_rollout_per_epoch() * view(args).num_epoch
    return script_saves_after(Namespace(**vars(args) | {"num_rollout": rollouts}), rollout_id)


def _save_for_recovery(args: Namespace, source: Any, rollout_id: int) -> None:
    """Save the dataset position if a recovery checkpoint may need it. A storage error ends only a custom source's run."""
    is_planned = is_save_planned(args, rollout_id)
    if not (is_planned or has_stock_data_source(args)) or taken_path(args, rollout_id):
        return
    if isinstance(source, KeepsOpenSamples) and not is_planned:
        source.unscheduled.add(rollout_id)
    options = view(args)
    try:
        source.save(rollout_id)
    except (OSError, RuntimeError) as error:  # torch reports a failed write as a RuntimeError.
        if not has_stock_data_source(args):  # The driver could not tell that its checkpoint would lack the position.
            raise
        reason = f"the disk of --save {options.save} is full" if is_full(options.save) else error
        logger.warning("The dataset position of rollout %d was not saved, and the run goes on: %s", rollout_id, reason)
        with contextlib.suppress(OSError):
            position_file(options.save, rollout_id).unlink()


def with_early_position(manager: Any) -> type:
    """Derive a class from slime's rollout manager that saves the dataset position after generation."""

    class Saving(manager):
        _saves_once = False

        def _get_rollout_data(self, rollout_id: int) -> object:
            # Ray may pickle this method with a copy of its local class, for which `super()` would fail.
            data = manager._get_rollout_data(self, rollout_id)
            args, source = self.args, self.data_source
            if isinstance(source, KeepsOpenSamples):
                source.release(flattened(data[0]))
            if not view(args).save:
                return data
            if not self._saves_once:  # The script's own save of the same rollout then does nothing.
                self._saves_once = True
                patch(source, "save", functools.cache(source.save), reason="Keep the early position.")
            if _script_saves_after(self, args, rollout_id):
                source.save(rollout_id)
            else:
                _save_for_recovery(args, source, rollout_id)
            return data

    return Saving
