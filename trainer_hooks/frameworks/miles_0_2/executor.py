"""Miles' rollout executor in a run with an event log. Its worker manager imports this class by name."""

from __future__ import annotations

import asyncio
import copy
import functools
from argparse import Namespace

from miles.ray.rollout.rollout_executor import RolloutExecutor

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.miles_0_2.hooks import take_report
from trainer_hooks.frameworks.miles_0_2.store import store
from trainer_hooks.frameworks.miles_0_2.targets import WorkerTargets
from trainer_hooks.frameworks.trainer_protocols import Batch


class RolloutExecutorWithPositions(RolloutExecutor):
    """Has the methods that `checkpointer.py` calls after each generation."""

    async def keep_batches_whole(self, options: Namespace) -> None:
        """Make each `get` leave its batch for `store_batch`, because only the driver knows which cells are alive."""

        @WorkerTargets.split_batch.wrapper()
        def keep_whole(original: Original, config: object, batch: Batch, whole_trainer: object) -> list[Batch]:
            """Leave the division of a batch to our cells."""
            self._store = functools.partial(store, options, config, batch, whole_trainer)
            return []

    async def store_batch(self) -> Batch:
        """Store the samples of the last `get`, and return the driver's small batch."""
        return await asyncio.to_thread(vars(self).pop("_store"))

    async def take_report(self, rollout_id: int, is_evaluation: bool) -> tuple[dict[str, object], dict[str, float]]:
        """Return what our log hooks have kept of a generation."""
        return take_report(rollout_id, is_evaluation)

    async def save_position(self, rollout_id: int) -> None:
        """Write Miles' folder `rollout/N` for a rollout that has just been generated, without a copy of the debug log.

        Miles' `save` forgets the batches up to that rollout. The script may still save an earlier rollout, whose folder
        must then hold this batch, so a shallow copy of the executor does the work.
        """
        saver = copy.copy(self)
        saver.args = self.args.model_copy(update={"save_debug_event_data": None})
        saver._output_snapshotter = copy.copy(self._output_snapshotter)
        await RolloutExecutor.save(saver, rollout_id)
