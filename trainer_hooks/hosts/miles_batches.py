"""Read a rollout from Miles' object store and schedule a cell's part of it, in Miles v0.1.0 and later."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from miles.ray.rollout import train_data_conversion
from miles.utils import object_store

from trainer_hooks.hosts import schedule
from trainer_hooks.hosts.group import HostCells
from trainer_hooks.hosts.rank import CellData


class ObjectStoreCells(HostCells):
    def fetch(self, rollout_data: Any) -> dict[str, Any]:
        reference = rollout_data["data_ref"] if isinstance(rollout_data, dict) else rollout_data.data_ref
        return object_store.get_instance().get(reference).value

    def cut(
        self,
        batch: dict[str, Any],
        steps: Sequence[Sequence[int]],
        global_batch_sizes: Sequence[int],
        filler: int,
    ) -> CellData:
        def split() -> list[Any]:
            shards = train_data_conversion.split_train_data_by_dp_scheduled_raw(
                self.args, batch, train_parallel_config=self._config
            )
            store, spec = object_store.get_instance(), train_data_conversion.ROLLOUT_DATA_VALUE_SPEC
            return [store.put(value=shard, value_spec=spec) for shard in shards]

        return schedule.cut(train_data_conversion, split, steps, global_batch_sizes, filler)
