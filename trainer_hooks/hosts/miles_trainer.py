"""Trainer cells in Miles' trainer, where it has cells of its own (`--ft-components train`): the controller of its train
actors is ours, Miles' workers are the ranks of the cells.

Tested against the commit in `trainer_hooks/miles.py`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import ray
from miles.ray.rollout import train_data_conversion
from miles.ray.specs import train
from miles.utils import object_store
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from miles.utils.workers.naming import compute_cell_id
from miles.utils.workers.ray_worker_manager import RayWorkerManager
from miles.utils.workers.worker_spec import MASTER_PORT_NAME

from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.rank import CONCURRENCY
from trainer_hooks.hosts import schedule
from trainer_hooks.hosts.args import raise_if, wants_megatron
from trainer_hooks.hosts.group import HostCells
from trainer_hooks.hosts.rank import CellData

#: Options of Miles that its trainer cannot have in cells yet, and the values that it can.
_REFUSED: dict[str, tuple[Any, ...]] = {
    "use_critic": (False,), "keep_old_actor": (False,), "multi_lora": (False,), "lora_rank": (0,),
    "enable_witness": (False,), "check_weights": (False,), "rematerialize_param_from_master_weight": (False,),
    "train_backend": ("megatron",), "worker_comm_backend": ("ray",), "update_weight_transfer_mode": ("broadcast",),
}  # fmt: skip


class MilesCells(HostCells):
    """In the place of Miles' `TrainerController`: an actor of its own, to which Miles' script speaks."""

    def __init__(self, *, trainer_id: str, deployment_identity: Any, role: str, with_ref: bool, **_: Any) -> None:
        """As Miles makes its own. The cells start in `init`, with which the options come."""
        self._pool = train.compute_trainer_pool_id(trainer_id)
        self._identity = deployment_identity
        self._wanted = dict(role=role, with_ref=with_ref)
        self._started: set[int] = set()
        self._version = 0
        self.cells: Any = None

    def is_initialized(self) -> bool:
        return self.cells is not None

    def get_deployment_identity(self) -> Any:
        return self._identity

    def init(self, args: Any) -> list[Any]:
        object_store.init_instance(args, contribute_segment=False)
        gpus = list(range(args.actor_num_nodes * args.actor_num_gpus_per_node))  # Miles knows which
        places = (None, gpus, gpus)
        super().__init__(args, args.actor_num_nodes, args.actor_num_gpus_per_node, places, **self._wanted)
        return self.create()

    def start_host(self, index: int, args: Any, places: tuple[Any, Any, Any], made: list[Any]) -> list[Any]:
        manager, cell = RayWorkerManager.get_handle(), compute_cell_id(pool_id=self._pool, cell_index=index)
        if index in self._started:  # the first time Miles has done it
            ray.get(manager.stop_cells.remote([cell]))
            ray.get(manager.start_cells.remote([cell]))
        self._started.add(index)
        workers = ray.get(manager.get_worker_infos.remote(cell))
        made[:] = ray.get([manager.get_actor_handle.remote(w.name, expected_generation=w.generation) for w in workers])
        master = workers[0].self_addrs[MASTER_PORT_NAME]
        address = dict(master_addr=master.host.strip("[]"), master_port=master.port)
        args.delay_split_train_data_by_dp = False  # it is split for the rank when it comes there
        alone = dict(indep_dp_info=IndepDPInfo.create_trivial(), indep_dp_store_addr=None)
        calls = []
        for actor in made:
            actor.configure_master_addr_and_port.remote(**address)
            calls.append(actor.init.remote(args, self.role, with_ref=self._options["with_ref"], **alone))
        starts: list[Any] = ray.get(calls, timeout=self.timeouts.start_s)
        return starts

    def train(self, rollout_id: int, rollout_data_pack: Any, external_data: None = None) -> list[Any]:
        self.async_train(rollout_id, rollout_data_pack)
        return []

    def fetch(self, rollout_data: Any) -> dict[str, Any]:
        batch: dict[str, Any] = object_store.get_instance().get(rollout_data.data_ref).value
        return batch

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

    def update_weights(self, info: Any, rollout_id: int | None = None) -> int | None:
        """By the first live cell, to all engines. Colocated ones get them from the cell on their GPUs, those of a dead cell
        over the network. Whatever it raises, Miles starts the engines anew and asks again."""
        if self.args.debug_train_only:
            return None
        while True:
            self.wait_until_update_weights_ready()
            cells = self.cells.live if self.args.colocate else self.cells.live[:1]
            live = [cell.index for cell in cells]
            pairs = self._pairs(live, info.engine_gpu_counts, info.engine_gpu_offsets)
            parts = {cell: self._part(info, cell, engines) for cell, engines in pairs.items()}
            results = self.cells.work(
                cells,
                lambda cell, actor: actor.push.remote(self._version, parts[cell.index]),  # noqa: B023
                self.timeouts.checkpoint_s,
            )
            if len(results) == len(cells):
                break
            if not wants_megatron(self.args):
                raise RuntimeError("a trainer cell died, and SGLang's engines may hang in its broadcast")
        self._version = self.cells.version = results[live[0]][0]
        self.run.begin(self.next_rollout)
        return self._version

    def _part(self, info: Any, cell: int, engines: Sequence[int]) -> Any:
        """What the ranks of `cell` are told of the engines that they feed."""
        counts, offsets = info.engine_gpu_counts, info.engine_gpu_offsets
        return replace(
            info,
            rollout_engines=[info.rollout_engines[i] for i in engines],
            engine_gpu_counts=[counts[i] for i in engines],
            engine_gpu_offsets=[self._offset(cell, counts[i], offsets[i]) for i in engines],
            # Miles connects anew when these change
            snapshot_cell_id_to_hashes={**info.snapshot_cell_id_to_hashes, "fed by this cell": str(engines)},
        )

    def wait_until_update_weights_ready(self) -> None:
        """Raises NoLiveCells."""
        self.cells.gather(wait=False)
        if not self.cells.live:
            raise NoLiveCells("no trainer cell holds the run's weights any more")

    def get_train_parallel_config(self) -> dict[str, Any]:
        return self._config

    def export_hf(self, rollout_id: int, path: str) -> None:
        self._one("export_hf", rollout_id=rollout_id, path=path)

    def dispose(self) -> None:
        self._end()


def use_trainer_cells(args: Any) -> None:
    """In the driver: what Miles starts for its trainer is ours from now on. Raises ConfigError for what cells cannot do."""
    problems = [
        f"--{name.replace('_', '-')} {value}: Miles' trainer does not do this in cells yet"
        for name, fine in _REFUSED.items()
        if (value := getattr(args, name, None)) not in (None, *fine)
    ]
    if args.indep_dp:
        problems.append("--indep-dp: these are Miles' own trainer cells; leave it out")
    if args.offload_train and not args.colocate:
        problems.append("--offload-train without --colocate: weights that are offloaded cannot be broadcast")
    raise_if(problems, "--num-trainer-cells")
    args.delay_split_train_data_by_dp = True  # only the controller knows who is alive
    args.output_dir = os.path.abspath(args.output_dir)  # it has a working directory of its own
    train.TRAINER_CONTROLLER_WORKER_CLASS = f"{__name__}.{MilesCells.__name__}"
    train._TRAINER_ACTOR_CLASSES["megatron"] = "trainer_hooks.hosts.miles_actor.MilesActor"
    train.TRAINER_CONCURRENCY_GROUPS.update(CONCURRENCY)
    train.compute_trainer_num_cells = lambda args, *, role: args.num_trainer_cells
