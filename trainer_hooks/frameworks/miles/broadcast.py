"""Miles' weight updates, changed so that a dead server fails only itself, and a cell can take over another's servers.

In a broadcast, all servers share one process group, which is formed anew whenever the servers that have answered the
update's pause are others than its members. A death inside the broadcast itself blocks that group until a timeout.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from miles.backends.training_utils.weight_update.protocols import broadcast, cuda_ipc
from miles.backends.training_utils.weight_update.protocols.utils.data_replica import get_data_replica_rank_and_size
from miles.backends.training_utils.weight_update.rollout_cell_updater import create_rollout_cell_updaters
from miles.utils.async_utils import wait_futures
from torch import Tensor

from megatron_rollout.patches import patched
from trainer_hooks.frameworks.miles.targets import MilesTargets

#: The name of the process group in which a colocated trainer broadcasts to servers on other GPUs.
_REMOTE_GROUP = "miles"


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


class ColocatedAndRemoteServers(cuda_ipc.UpdateWeightFromTensor):
    """The protocol of --colocate, in which the servers on other GPUs also get the pause, the session and the version."""

    _model_update_groups: dist.ProcessGroup | None

    def connect(self, **options: Any) -> None:
        if self._model_update_groups is not None:
            group, self._model_update_groups = self._model_update_groups, None
            broadcast.disconnect_rollout_engines_from_distributed(
                _REMOTE_GROUP, group, self.distributed_rollout_engines
            )
        clients, offsets = options["rollout_engines"], options["engine_gpu_offsets"]
        remote = [client for client, offset in zip(clients, offsets, strict=True) if offset >= dist.get_world_size()]
        if dist.get_rank() == 0:  # They may still be in the group of a cell that has died.
            broadcast.disconnect_rollout_engines_from_distributed(_REMOTE_GROUP, None, remote)
        with patched(cuda_ipc, "lora_rollout_enabled", lambda _: False, reason="An adapter can reach them as well."):
            super().connect(**options)
        self.needs_base_resync_for_lora = self.args.lora_sync_sends_base  # An offload has discarded their base too.
        self.is_sender: bool = self.is_sender or self._model_update_groups is not None
        self.rollout_engines = clients
        self.cell_updaters_of_cell_id = create_rollout_cell_updaters(self.args, clients, options["engine_cell_ids"])


def reach_remote_servers(args: object) -> None:
    """Make this train actor use `ColocatedAndRemoteServers`. Miles' hook for a protocol excludes --colocate."""
    path = f"{__name__}.{ColocatedAndRemoteServers.__name__}"
    MilesTargets.colocated_protocol.replace(path, reason="Pause the servers on other GPUs, and set their version.")
