"""Miles' rollout executor in a run with an event log. Its worker manager imports this class by name."""

from __future__ import annotations

import copy

from miles.ray.rollout.rollout_executor import RolloutExecutor

from trainer_hooks.frameworks.miles_0_2.hooks import take_report


class RolloutExecutorWithPositions(RolloutExecutor):
    """Has the methods that `checkpointer.py` calls after each generation."""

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
