"""Our trainer cells in place of Miles' trainer controller. Miles' worker manager keeps the servers."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar

from miles.backends.training_utils.weight_update.weights_export import WeightsExport
from miles.ray.specs.train import TrainerControllerSpec, TrainerSpec
from miles.ray.train_actor import WeightUpdateOutput
from miles.utils.dp_schedule import TrainParallelConfig
from miles.utils.workers.worker_spec import WorkerLaunchContext
from ray.actor import ActorHandle

from megatron_rollout.patches import Original
from megatron_rollout.runtime.threads import in_daemon_thread
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.health import DeathKind, first_line
from trainer_hooks.frameworks.batches.step_plan import whole_trainer
from trainer_hooks.frameworks.driver.actor_start import RayWithThreads
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.driver.scheduled_saves import ROLLOUT
from trainer_hooks.frameworks.miles.cell_rank import CellActor
from trainer_hooks.frameworks.miles.engines import log_updates, servers, stop_colocated_servers
from trainer_hooks.frameworks.miles.role import SavingHandle
from trainer_hooks.frameworks.miles.store import build_schedule, stored_batches
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.miles.workers import checks
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.seam.protocols import BuildDpSchedule, Placement
from trainer_hooks.frameworks.servers.losses import UpdateKeepsFailing
from trainer_hooks.stop.listener import listener

#: The fraction of a GPU and of a CPU that Miles reserves for a train actor.
_SHARE = 0.4
#: Miles' placement groups, by role.
_placements: dict[str, Placement] = {}
#: The `TrainerSpec` from which Miles would have started each trainer, by its ID.
_specs: dict[str, Any] = {}


def take_over_trainers() -> None:
    """Keep Miles' worker manager from starting the trainers, and note how and where it would have."""

    @MilesTargets.all_specs.wrapper()
    def without_trainers(original: Original, config: object) -> list[object]:
        """Leave the train actors to our cells."""
        specs = original(config)
        _specs.update({spec.args.trainer_id: spec for spec in specs if isinstance(spec, TrainerSpec)})
        return [spec for spec in specs if not isinstance(spec, TrainerSpec | TrainerControllerSpec)]

    @MilesTargets.create_placements.wrapper()
    def keep_placements(original: Original, config: object) -> object:
        """Give our cells the trainer's placement group."""
        placements = original(config)
        _placements.update({role: placement[:3] for role, placement in placements.items()})
        return placements


class MilesCells(FrameworkCells):
    """One role's cells. `spec` is Miles' `TrainerSpec` of that role, which holds its frozen configuration."""

    zeroes_bad_advantages = True
    actor_class: type = CellActor
    #: Miles' `TrainerControllerInitRequest`, which says what to load.
    request: Any

    def __init__(self, args: Namespace, spec: Any, placement: Placement) -> None:
        super().__init__(
            args, args.actor_num_nodes, args.actor_num_gpus_per_node, placement, role=spec.args.trainer_role
        )
        self._spec = spec
        #: The GPUs on which each cell has first started. Miles' colocated servers stay there.
        self._homes: dict[int, Sequence[Slot]] = {}
        self._sender: Cell | None = None

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        self._homes.setdefault(index, self._places.get(index, ()))
        run_ids = {name: getattr(self.request, name) for name in ("num_rollout", "wandb_run_id", "mlflow_run_id")}
        ray, config = RayWithThreads(), self._spec.args.model_copy(update=run_ids)
        for rank, gpu in enumerate(places[2]):
            place = dict(args=config, cell_index=index, gpu_ids=[gpu])
            context = WorkerLaunchContext(worker_in_cell_index=rank, num_workers_per_cell=self.size, **place)
            options = dict(num_cpus=_SHARE, num_gpus=_SHARE, runtime_env={"env_vars": self._spec.env_var(context)})
            actors = ray.remote(num_gpus=1)(self.actor_class).options(**options)
            actors.remote(world_size=self.size, rank=rank, role=self.role, **place)
        address, port = ray.get(made[0].reserve_rendezvous.remote())
        ray.get([actor.configure_master_addr_and_port.remote(master_addr=address, master_port=port) for actor in made])
        loads = self.request.ckpt_load_config
        return list(ray.get([actor.init.remote(args, self.role, ckpt_load_config=loads) for actor in made]))

    def train_rollout(self, *arguments: Any) -> list[Any]:
        with self.run.trainers:
            return super().train_rollout(*arguments)

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        return build_schedule, "num_rollouts"

    def take_gpus_from_servers(self) -> None:
        stop_colocated_servers(self.args)

    def failing_gpus(self) -> list[Sequence[Slot]]:
        """Return the GPUs that a cell has had to leave, and that colocated servers still use."""
        return [self._homes[index] for index in self._homes if self.args.colocate and self._has_left_home(index)]

    def _has_left_home(self, index: int) -> bool:
        return self._slots is not None and self._slots.get(index * self.size, self.size) != self._homes[index]

    def send_weights(self, engines: Any, **options: object) -> tuple[dict[Cell, Any], dict[int, Any], dict[int, Any]]:
        """Make one attempt at a weight update. Return (each sender's servers, the results by cell, the errors by cell).

        Each cell updates the colocated servers on its GPUs. One cell broadcasts to all others, and keeps that task for
        as long as it lives, because a change of the sender costs a new process group.
        """
        with self.run.trainers:
            while not (live := self.cells.live):
                self.cells.gather(wait=False)
            self._sender = sender = self._sender if self._sender in live else live[0]
            # A negative position is on no server's GPUs.
            positions = {cell: -1 - cell.index if self._has_left_home(cell.index) else cell.index for cell in live}
            pairing = Pairing(self.size, self.args.colocate)
            counts, offsets = engines.engine_gpu_counts, engines.engine_gpu_offsets
            pairs = pairing.pairs(list(positions.values()), counts, offsets, adopters=[positions[sender]])
            assigned = {
                cell: _select(engines, {i: pairing.offset(position, counts[i], offsets[i]) for i in pairs[position]})
                for cell, position in positions.items()
                if pairs[position]
            }

            def push(cell: Cell, actor: ActorHandle) -> Any:
                return actor.push.remote(assigned[cell], **options | ({} if cell is sender else {"export_dir": None}))

            return assigned, *self.cells.by_cell(list(assigned), push, self.timeouts.checkpoint_s)

    def finalize_export(self, export_dir: str, wait: bool) -> Any:
        """Return the state of the export of --save-engine-weights-interval, which the broadcasting cell writes."""

        def finalize(_: Cell, actor: ActorHandle) -> Any:
            return actor.finalize_weights_export.remote(export_dir, wait=wait)

        writers = [cell for cell in self.cells.live if cell is self._sender]
        for shares in self.cells.by_cell(writers, finalize, self.timeouts.checkpoint_s)[0].values():
            if all(shares):
                return WeightsExport.merge(shares)
        return WeightsExport(state="failed", files={}, error="the cell that wrote it has died")


def _select(engines: Any, offsets: dict[int, int]) -> Any:
    """Return Miles' `UpdatableEngines` with only the servers at the positions in `offsets`, and with those GPU offsets."""
    names = [engines.engine_cell_ids[i] for i in offsets]
    return replace(
        engines,
        rollout_engines=[engines.rollout_engines[i] for i in offsets],
        engine_gpu_counts=[engines.engine_gpu_counts[i] for i in offsets],
        engine_gpu_offsets=list(offsets.values()),
        engine_cell_ids=names,
        snapshot_cell_id_to_hashes={name: engines.snapshot_cell_id_to_hashes[name] for name in names},
    )


class CellsHandle(SavingHandle[MilesCells]):
    """Has the coroutines of Miles' `TrainerController` that its scripts await.

    Training and weight updates run on a thread, because train_async.py drives the next generation on the same event loop.
    """

    #: The critic's values for the actor's next training, by rank. Miles' script would delete them from its own store.
    _values: ClassVar[list[Any]] = []
    _export_dir = ""

    def __init__(self, args: Namespace, role: str, trainer_id: str) -> None:
        self.role = MilesCells(args, _specs[trainer_id], _placements[role])

    async def is_initialized(self) -> bool:
        return False

    async def init(self, request: Any) -> list[int]:
        self.role.request, self.role.args.num_rollout = request, request.num_rollout
        starts = self.role.create()
        self.role.cells.version = self.role.run.history.version
        return starts

    async def get_train_parallel_config(self) -> object:
        return TrainParallelConfig(**whole_trainer(self.role.args, self.role.parallel_sizes))

    async def train(self, rollout_id: int, batch: object, external_data: object = None) -> list[object]:
        role, values = self.role, None if external_data is None else CellsHandle._values
        listener.defer(ROLLOUT)
        with role.run.timed("train"):
            training = in_daemon_thread(lambda: role.train_rollout(rollout_id, stored_batches[rollout_id], values))
            CellsHandle._values = await asyncio.wrap_future(training)
        return []

    async def update_weights(self, info: Any, rollout_id: int | None = None, export_dir: str | None = None) -> object:
        """Send the weights, and repeat that after a death. Raise UpdateKeepsFailing after any other failure."""
        role, self._export_dir = self.role, export_dir or self._export_dir
        if not info.engine_cell_ids:
            return WeightUpdateOutput(weight_version=None, failed_cell_ids=())
        with role.run.timed("update"):
            while True:
                sending = in_daemon_thread(
                    lambda: role.send_weights(info, rollout_id=rollout_id, export_dir=export_dir)
                )
                assigned, results, errors = await asyncio.wrap_future(sending)
                output = WeightUpdateOutput.merge([of_ranks[0] for of_ranks in results.values()])
                for cell, engines in assigned.items():
                    failed = engines.engine_cell_ids if cell.index in errors else output.failed_cell_ids
                    log_updates(role.cells.version + 1, cell, engines.engine_cell_ids, failed)
                if not errors:
                    break
                self._raise_unless_repeatable(
                    [cell for cell in assigned if cell.index in errors], min(errors.items())[1]
                )
            if len(output.failed_cell_ids) == len(info.engine_cell_ids):
                raise UpdateKeepsFailing("no server has accepted the weights")
            role.cells.version += 1
            role.run.begin(role.next_rollout)
        return output

    def _raise_unless_repeatable(self, failed: Sequence[Cell], error: Exception) -> None:
        """Only a death explains a failure. After an error or a hang, each further attempt would cost another cell."""
        args, ready = self.role.args, len(servers.ready)
        checks["servers"](error)
        have_died = all(cell.cause and cell.cause.kind not in (DeathKind.EXCEPTION, DeathKind.HANG) for cell in failed)
        # SGLang may hang in an abandoned update, which only Miles' replacement of servers would end.
        can_repeat = wants_megatron(args) or "weight_update" in (args.ft_components or ())
        if not (can_repeat and (have_died or len(servers.ready) < ready)):
            raise UpdateKeepsFailing(f"a weight update has failed ({first_line(error)})") from error

    async def finalize_weights_export(self, wait: bool) -> object:
        return self.role.finalize_export(self._export_dir, wait)

    async def export_hf(self, rollout_id: int, path: str) -> None:
        role = self.role
        with role.run.trainers, role.run.timed("save"):
            role.cells.save_on_one(lambda cell: [a.export_hf.remote(rollout_id, path) for a in cell.actors], [path])

    async def onload(self) -> None:
        self.role.onload()

    async def offload(self) -> None:
        self.role.offload()

    async def offload_grad_buffer(self) -> None:
        self.role.call_all("offload_grad_buffer")

    async def clear_memory(self) -> None:
        self.role.clear_memory()

    async def dispose(self) -> None:
        self.role.cells.close()
