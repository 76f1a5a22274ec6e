"""Save the dataset position of a checkpoint as soon as its rollout has been generated.

The frameworks save the position after the model. A failure in between leaves a checkpoint without one, and in
`train_async.py` the next rollout has already drawn its prompts by then, so that a resume would skip them.
"""

from __future__ import annotations

import inspect
from typing import Any

from megatron_rollout.patches import patch, require
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples
from trainer_hooks.frameworks.rollouts.staleness import flattened
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.trainer_protocols import DataSource, PromptManager


class _EarlySaver:
    """Saves a data source ahead of the framework, whose own save of the same rollout then does nothing."""

    def __init__(self, data_source: DataSource) -> None:
        self._saved: set[int] = set()
        self._save = patch(data_source, "save", self.save_once, reason="Keep the position saved after generation.")

    def save_once(self, rollout_id: int) -> None:
        if rollout_id not in self._saved:
            self._save(rollout_id)
            self._saved.add(rollout_id)


def _may_checkpoint(manager: PromptManager, rollout_id: int) -> bool:
    """Return whether the training script may save a checkpoint after this rollout."""
    args = manager.args
    done = rollout_id + 1
    if not (args.save and args.rollout_global_dataset):
        return False
    if option(args, "save_trigger_sentinel"):  # Miles then saves on request, after any rollout.
        return True
    if not args.save_interval:
        return False
    if done % args.save_interval == 0:
        return True
    return done % (args.num_rollout or manager.get_num_rollout_per_epoch()) == 0


def with_early_position(manager: Any) -> type:
    """Derive a class from the framework's rollout manager that saves the dataset position after generation."""
    generate = require(manager, "_get_rollout_data", reason="Save the dataset position after generation.")

    class Saving(manager):
        _early_saver: _EarlySaver | None = None

        def _save_position(self, rollout_id: int, data: Any) -> None:
            if isinstance(self.data_source, KeepsOpenSamples):
                self.data_source.release(flattened(data[0]))
            if _may_checkpoint(self, rollout_id):
                self._early_saver = self._early_saver or _EarlySaver(self.data_source)
                self._early_saver.save_once(rollout_id)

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
