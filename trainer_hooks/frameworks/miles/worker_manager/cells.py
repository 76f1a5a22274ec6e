"""Trainer cells for the development version of Miles, whose worker manager starts the train actors."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import ray
from miles.ray.rollout.inference_controller import UpdatableEngines
from miles.ray.specs import train
from miles.utils import object_store
from miles.utils.data import RolloutDataPack
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from miles.utils.workers.naming import compute_cell_id
from miles.utils.workers.ray_worker_manager import RayWorkerManager
from miles.utils.workers.worker_spec import MASTER_PORT_NAME
from ray.actor import ActorHandle

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, patch, require, wrapper_of
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.ranks.rank import CONCURRENCY
from trainer_hooks.cells.supervision.hardware import Hardware, SlotTable
from trainer_hooks.frameworks.actor_start import RayWithThreads
from trainer_hooks.frameworks.checkpoints.resume import load_own_checkpoint
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.driver.weight_update import repeat_update
from trainer_hooks.frameworks.miles.batches import ObjectStoreCells
from trainer_hooks.frameworks.miles.worker_manager.workers import ReportedHardware, WorkerManager
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.step_plan import whole_trainer
from trainer_hooks.frameworks.trainer_protocols import Placement


class WorkerCells(ObjectStoreCells):
    """Replaces Miles' `TrainerController`, the Ray actor that its training script calls."""

    def __init__(
        self,
        *,
        trainer_id: str,
        deployment_identity: object,
        role: str,
        with_ref: bool,
        cell_provider: object = None,
        cell_operations: object = None,
        **init_options: object,
    ) -> None:
        """Take the arguments of Miles' controller. The cells start in `init`, which receives the options.

        We supervise the cells without `cell_provider` and `cell_operations`. The actors get `init_options`.
        """
        self._pool = train.compute_trainer_pool_id(trainer_id)
        self._identity = deployment_identity
        self._wanted = dict(role=role, with_ref=with_ref, **init_options)
        self._started: set[int] = set()
        self._numbers: dict[str, int] = {}
        self._version = 0
        self._critic: WorkerCells | None = None
        self._values: list[ray.ObjectRef] = []
        self.cells: Any = None

    def call_critic(self, trainer_id: str, name: str, *arguments: object, **options: object) -> object:
        """Call the critic's controller, which lives in the actor's process, because the two share one `Run`."""
        if self._critic is None:
            self._critic = WorkerCells(trainer_id=trainer_id, deployment_identity=None, role="critic", with_ref=False)
        return getattr(self._critic, name)(*arguments, **options)

    def is_initialized(self) -> bool:
        return self.cells is not None

    def get_deployment_identity(self) -> Any:
        return self._identity

    def init(self, args: Namespace) -> list[Any]:
        if self._wanted["role"] == "actor":
            object_store.init_instance(args, contribute_segment=False)
        places = ray.get(RayWorkerManager.get_handle().all_gpus.remote(), timeout=args.cell_start_timeout)
        super().__init__(args, args.actor_num_nodes, args.actor_num_gpus_per_node, places, **self._wanted)
        self.create()
        self._version = self.run.history.version
        # Miles checks that both roles return the same, and an actor may have had nothing to save yet.
        return [self.next_rollout]

    def _hardware(self) -> Hardware:
        super()._hardware()
        self._gpus = ReportedHardware(cast(SlotTable, self.run.slots), self._places)
        return self._gpus

    def _block_size(self) -> int:
        return self.size  # The worker manager starts a cell in one placement group.

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        manager = RayWorkerManager.get_handle()
        cell = compute_cell_id(pool_id=self._pool, cell_index=index)
        ray.get(self._gpus.report(), timeout=self.timeouts.start_s)
        # Miles itself starts the first incarnation, on the first GPUs.
        if index in self._started or self._places[index][0] not in cast(SlotTable, self._slots).first_slots:
            ray.get(manager.stop_cells.remote([cell]), timeout=self.timeouts.start_s)
            ray.get(manager.start_cells.remote([cell]), timeout=self.timeouts.start_s)
        self._started.add(index)
        if not (workers := ray.get(manager.get_worker_infos.remote(cell))):
            raise RuntimeError("its node was lost")
        made[:] = ray.get([manager.get_actor_handle.remote(w.name, expected_generation=w.generation) for w in workers])
        master = workers[0].self_addrs[MASTER_PORT_NAME]
        address = dict(master_addr=master.host.strip("[]"), master_port=master.port)
        args.delay_split_train_data_by_dp = False  # Each rank receives only its own shard.
        alone = dict(indep_dp_info=IndepDPInfo.create_trivial(), indep_dp_store_addr=None)
        calls = []
        for actor in made:
            actor.configure_master_addr_and_port.remote(**address)
            calls.append(actor.init.remote(args, **self._options, **alone))
        starts: list[int] = RayWithThreads().get(calls)
        return starts

    def train(self, rollout_id: int, rollout_data_pack: RolloutDataPack, external_data: object = None) -> list[Any]:
        if self._critic is None and (timed := getattr(rollout_data_pack, "generation_ended", None)):
            self.run.log.append("generation_ended", **timed)
        if self._critic is None and (checked := getattr(rollout_data_pack, "weight_versions", None)):
            self.run.log.append("weight_versions", rollout_id=rollout_id, **checked)
        self._values = self.async_train(rollout_id, rollout_data_pack, self._critic._values if self._critic else None)
        return []

    def update_weights(self, info: UpdatableEngines, rollout_id: int | None = None) -> int | None:
        """Send the weights from the first live cell or, if colocated, from each cell to the engines on its GPUs.

        The engines of a dead cell receive a broadcast. If this raises, Miles restarts the engines and retries.
        """
        if self.args.debug_train_only:
            return None
        named = sorted(info.snapshot_cell_id_to_hashes.items())  # Miles names its servers in the order of their GPUs.
        servers = {self._numbers.setdefault(name, len(self._numbers)): incarnation for name, incarnation in named}
        self.run.tracker.compare_servers(servers)
        pairing = Pairing(self.size, self.args.colocate)

        def send(paused: bool) -> Exception | None:
            self.wait_until_update_weights_ready()
            cells = self.cells.live if self.args.colocate else self.cells.live[:1]
            pairs = pairing.pairs([cell.index for cell in cells], info.engine_gpu_counts, info.engine_gpu_offsets)
            parts = {cell: self._part(info, pairing, cell, engines) for cell, engines in pairs.items()}
            results = self.cells.work(
                cells,
                lambda cell, actor: actor.push.remote(self._version, parts[cell.index]),
                self.timeouts.checkpoint_s,
            )
            if len(results) < len(cells):
                if not wants_megatron(self.args):
                    raise RuntimeError("a trainer cell died, and SGLang's engines may hang in its broadcast")
                return RuntimeError("a trainer cell died")
            self._version = self.cells.version = results[cells[0].index][0]
            numbers = list(servers)
            self.run.log_refits(self._version, {cell: [numbers[i] for i in indices] for cell, indices in pairs.items()})
            return None

        with self.run.timed("update"):
            repeat_update(send, has_died=lambda: True)
        self.run.begin(self.next_rollout)
        return self._version

    def _part(self, info: UpdatableEngines, pairing: Pairing, cell: int, engines: Sequence[int]) -> Any:
        """Narrow `info` to the engines that `cell` updates."""
        counts = info.engine_gpu_counts
        offsets = info.engine_gpu_offsets
        return replace(
            info,
            rollout_engines=[info.rollout_engines[i] for i in engines],
            engine_gpu_counts=[counts[i] for i in engines],
            engine_gpu_offsets=[pairing.offset(cell, counts[i], offsets[i]) for i in engines],
            # Miles reconnects when these change.
            snapshot_cell_id_to_hashes={**info.snapshot_cell_id_to_hashes, "fed by this cell": str(engines)},
        )

    def wait_until_update_weights_ready(self) -> None:
        """Heal waiting replacements. Raise NoLiveCells if no cell has the weights."""
        self.cells.gather(wait=False)
        if not self.cells.live:
            raise NoLiveCells("no trainer cell holds the run's weights any more")

    def get_train_parallel_config(self) -> dict[str, Any]:
        return whole_trainer(self.args, self._config)

    def dispose(self) -> None:
        self._end()


def _use_one_controller() -> None:
    handles: list[Any] = []

    @wrapper_of("miles.ray.placement_group", "create_training_model")
    async def create_role(
        original: Original, args: Namespace, *, handle: Any, trainer_id: str, **options: object
    ) -> object:
        """Let the actor and the critic share an event log and their GPUs."""
        role = "critic" if args.use_critic and handles else "actor"
        load_own_checkpoint(args, role)  # Only the driver knows the checkpoint of each role.
        handles.append(handle)
        if role == "critic":
            names = ("init", "train", "save_model", "onload", "offload", "clear_memory", "dispose")
            handle = SimpleNamespace(**{name: partial(handles[0].call_critic, trainer_id, name) for name in names})
        return await original(args, handle=handle, trainer_id=trainer_id, **options)


def use_trainer_cells(args: Namespace) -> None:
    """Make Miles train in cells. Call this in the driver."""
    if option(args, "recovery_save_interval"):
        raise ConfigError(
            [
                "--recovery-save-interval: not supported with Miles' development commit; use --save-interval or Miles v0.1.0"
            ]
        )
    args.delay_split_train_data_by_dp = True  # Only the controller knows which cells are alive.
    args.output_dir = os.path.abspath(args.output_dir)  # The controller has another working directory.
    patch(train, "TRAINER_CONTROLLER_WORKER_CLASS", f"{__name__}.WorkerCells", reason="Train in independent cells.")
    _use_one_controller()
    patch("miles.ray.wiring", "RayWorkerManager", WorkerManager, reason="Do not wait for the GPUs of a lost node.")
    patch(
        "miles.ray.specs.rollout",
        "ROLLOUT_EXECUTOR_WORKER_CLASS",
        "trainer_hooks.frameworks.miles.worker_manager.executor.RolloutExecutor",
        reason="Store samples by reference, and save the dataset position after generation.",
    )
    actor = "trainer_hooks.frameworks.miles.worker_manager.actor.MilesActor"
    patch(train._TRAINER_ACTOR_CLASSES, "megatron", actor, reason="Create the train actors as ranks of cells.")
    require(train, "TRAINER_CONCURRENCY_GROUPS", reason="Ranks answer heartbeats while they train.").update(CONCURRENCY)
    patch(
        train, "compute_trainer_num_cells", lambda args, *, role: args.num_trainer_cells, reason="Set the cell count."
    )
