"""Miles' broadcast of the weights, changed so that a dead server fails only itself and Miles can replace it.

All servers still share one process group, so an update sends no more than before. That group is formed anew whenever the
servers that have answered the update's pause are others than its members. A death inside the broadcast itself blocks the
group until --update-weights-timeout, and then restarts the run.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from miles.backends.training_utils.weight_update.protocols import broadcast
from miles.backends.training_utils.weight_update.protocols.utils.data_replica import get_data_replica_rank_and_size
from miles.backends.training_utils.weight_update.rollout_cell_updater import create_rollout_cell_updaters
from miles.utils.async_utils import wait_futures
from torch import Tensor


class BroadcastToLiveServers(broadcast.UpdateWeightFromDistributed):
    """The protocol that takes the place of `--update-weight-transfer-mode broadcast`."""

    supports_partial_target = True
    joins_engine_group = False  # The servers join during the update, which has paused them.
    mode = "broadcast"
    _group: dist.ProcessGroup | None = None

    @property
    def rollout_engines(self) -> list[Any]:
        """The clients of the servers that have not failed."""
        return [self._servers[name][0] for name in self._live()]

    @rollout_engines.setter
    def rollout_engines(self, _: object) -> None: ...

    def _live(self) -> list[str]:
        return [name for name, updater in self.cell_updaters_of_cell_id.items() if not updater.is_errored]

    def connect(
        self,
        rollout_engines: Sequence[Any],
        engine_gpu_counts: Sequence[int],
        engine_gpu_offsets: Sequence[int],
        engine_cell_ids: Sequence[str],
        parallel_state: Any,
        placement: Any,
        selector: str,
    ) -> None:
        self.cell_updaters_of_cell_id = create_rollout_cell_updaters(self.args, rollout_engines, engine_cell_ids)
        self.is_sender = get_data_replica_rank_and_size(parallel_state, placement)[0] == 0
        self.group_name = f"miles-pp_{0 if placement.gather_pp else parallel_state.pp.rank}"
        self._servers = dict(zip(engine_cell_ids, zip(rollout_engines, engine_gpu_counts, strict=True), strict=True))
        self._selector = selector
        self._members: list[str] = []

    def send_bucket(self, bucket: list[tuple[str, Tensor]]) -> None:
        with self._engine_lock:
            if live := self._live():
                name, clients = self.group_name, self.rollout_engines
                if live != self._members:
                    broadcast.disconnect_rollout_engines_from_distributed(name, self._group, clients)
                    gpus = [self._servers[server][1] for server in live]
                    self._group = broadcast.connect_rollout_engines_from_distributed(name, clients, gpus)
                    self._members = live
                send = broadcast.update_weights_from_distributed
                wait_futures(send(name, self._group, clients, bucket, self._selector, self.mode))
        bucket.clear()


class PackedBroadcastToLiveServers(BroadcastToLiveServers):
    """The same for `broadcast_packed`."""

    mode = "broadcast_packed"
