"""Read a rollout from Miles' object store and schedule a cell's part of it, in Miles v0.1.0 and later."""

from __future__ import annotations

from typing import Any

from miles.ray.rollout import train_data_conversion
from miles.utils import object_store

from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.miles import store as miles_store
from trainer_hooks.frameworks.trainer_protocols import Batch, BuildDpSchedule


class ObjectStoreCells(FrameworkCells):
    """Trainer cells whose batches come from Miles' object store."""

    def fetch(self, rollout_data: Any) -> Batch:
        reference = rollout_data["data_ref"] if isinstance(rollout_data, dict) else rollout_data.data_ref
        return object_store.get_instance().get(reference).value

    def store(self, batch: Batch) -> Batch:
        return miles_store.store(self.args, batch)

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        return train_data_conversion.build_dp_schedule, "num_rollouts"
