"""Save the dataset position of a checkpoint as soon as its rollout has been generated.

The frameworks save the position after the model. A failure in between leaves a checkpoint without one, and in
`train_async.py` the next rollout has already drawn its prompts by then, so that a resume would skip them.

The cells may also save before a restart, when the manager is gone. So the framework's own data sources, whose position is a
small file, save it after every rollout. A custom one may write much more, and is not asked more often than without cells.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import os
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import patch, require
from trainer_hooks.frameworks.checkpoints.directories import is_full, position_file
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples, has_stock_data_source
from trainer_hooks.frameworks.checkpoints.save_schedule import is_recovery_due
from trainer_hooks.frameworks.rollouts.staleness import flattened
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.frameworks.trainer_protocols import PromptManager

logger = logging.getLogger(__name__)


def position_problem(args: Namespace, rollout_id: int) -> str:
    """Say why a checkpoint of a rollout for which none was planned would lack its dataset position, or return ""."""
    if not option(args, "rollout_global_dataset"):
        return ""
    if not has_stock_data_source(args):
        return "the position of a custom --data-source-path is saved only with the planned checkpoints"
    path = position_file(Settings(args).position_directory, rollout_id)
    with contextlib.suppress(OSError):
        if path.name in os.listdir(path.parent):  # Unlike a lookup, this is current on NFS.
            return ""
    return f"the dataset position of rollout {rollout_id} is missing"


def _may_checkpoint(manager: PromptManager, rollout_id: int) -> bool:
    """Return whether the training script or --recovery-save-interval may save a checkpoint after this rollout."""
    args = manager.args
    done = rollout_id + 1
    if option(args, "save_trigger_sentinel"):  # Miles then saves on request, after any rollout.
        return True
    if is_recovery_due(args, rollout_id):
        return True
    if not args.save_interval:
        return False
    if done % args.save_interval == 0:
        return True
    return done % (args.num_rollout or manager.get_num_rollout_per_epoch()) == 0


def _save_if_possible(manager: Any, rollout_id: int) -> None:
    """Save a position that only a save before a restart would need. An error of the storage must not end the run."""
    if isinstance(manager.data_source, KeepsOpenSamples):
        manager.data_source.unscheduled.add(rollout_id)
    try:
        manager.data_source.save(rollout_id)
    except (OSError, RuntimeError) as error:  # torch reports a failed write as a RuntimeError.
        reason = f"the disk of --save {manager.args.save} is full" if is_full(manager.args.save) else error
        logger.warning("The dataset position of rollout %d was not saved, and the run goes on: %s", rollout_id, reason)
        with contextlib.suppress(OSError):
            position_file(manager.args.save, rollout_id).unlink()


def with_early_position(manager: Any) -> type:
    """Derive a class from the framework's rollout manager that saves the dataset position after generation."""
    generate = require(manager, "_get_rollout_data", reason="Save the dataset position after generation.")

    class Saving(manager):
        _saves_once = False

        def _save_position(self, rollout_id: int, data: Any) -> None:
            if isinstance(self.data_source, KeepsOpenSamples):
                self.data_source.release(flattened(data[0]))
            if not (self.args.save and self.args.rollout_global_dataset):
                return
            is_scheduled = _may_checkpoint(self, rollout_id)
            if not (is_scheduled or has_stock_data_source(self.args)):
                return
            if not self._saves_once:  # The framework's own save of the same rollout then does nothing.
                self._saves_once = True
                once = functools.cache(self.data_source.save)
                patch(self.data_source, "save", lambda rollout_id: once(rollout_id), reason="Keep the early position.")
            if is_scheduled:
                self.data_source.save(rollout_id)
            else:
                _save_if_possible(self, rollout_id)

    # Ray may pickle these methods with a copy of their local class, for which `super()` would fail.
    class SyncManager(Saving):
        def _get_rollout_data(self, rollout_id: int) -> object:
            data = manager._get_rollout_data(self, rollout_id)
            self._save_position(rollout_id, data)
            return data

    class AsyncManager(Saving):
        async def _get_rollout_data(self, rollout_id: int, **options: object) -> object:
            data = await manager._get_rollout_data(self, rollout_id, **options)
            self._save_position(rollout_id, data)
            return data

    return AsyncManager if inspect.iscoroutinefunction(generate) else SyncManager
