"""Read a rollout from Miles' object store and schedule a cell's part of it, in Miles v0.1.0 and later."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from miles.ray.rollout import train_data_conversion
from miles.utils import object_store

from trainer_hooks.frameworks import schedule
from trainer_hooks.frameworks.cell_group import FrameworkCells
from trainer_hooks.frameworks.miles import store as miles_store
from trainer_hooks.frameworks.stored_batch import STORED
from trainer_hooks.frameworks.train_actor import CellData
from trainer_hooks.frameworks.trainer_protocols import Batch


class ObjectStoreCells(FrameworkCells):
    """Trainer cells whose batches come from Miles' object store."""

    def fetch(self, rollout_data: Any) -> Batch:
        reference = rollout_data["data_ref"] if isinstance(rollout_data, dict) else rollout_data.data_ref
        return object_store.get_instance().get(reference).value

    def store(self, batch: Batch) -> Batch:
        return miles_store.store(self.args, batch)

    def build_micro_batches(
        self,
        batch: Batch,
        steps: Sequence[Sequence[int]],
        global_batch_sizes: Sequence[int],
        filler: int,
    ) -> CellData:
        build = train_data_conversion.build_dp_schedule
        sizes = list(global_batch_sizes)
        return schedule.schedule_cell(build, self.args, self._config, batch[STORED], steps, num_rollouts=sizes)
