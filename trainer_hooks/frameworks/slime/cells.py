"""The driver side of trainer cells in slime: starting its actors, building micro-batches and updating the engines."""

from __future__ import annotations

import copy
import functools
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray import actor_group, placement_group, rollout

from megatron_rollout.patches import patch, require
from megatron_rollout.refit.checksums import combined
from trainer_hooks.cells.fleet import Cell
from trainer_hooks.cells.hardware import near_driver
from trainer_hooks.cells.health import DeathCause, DeathKind, first_line
from trainer_hooks.frameworks import schedule
from trainer_hooks.frameworks.cell_group import FrameworkCells, RayWithThreads
from trainer_hooks.frameworks.launch import derive_actor
from trainer_hooks.frameworks.slime import manager as slime_manager
from trainer_hooks.frameworks.slime._batches import Splitter
from trainer_hooks.frameworks.slime.actor import SlimeRank
from trainer_hooks.frameworks.slime.server_pool import Engine, EnginePool
from trainer_hooks.frameworks.stored_batch import STORED
from trainer_hooks.frameworks.train_actor import CellData, cell_actor

#: Failed weight updates without any death after which the faulty engines or cells are replaced.
_UPDATE_TRIES = 3
#: Seconds within which a server gives up a broadcast whose sender has vanished.
_BROADCAST_EXIT_S = 150.0


class SlimeCells(FrameworkCells):
    """Replaces slime's `RayTrainGroup`."""

    def __init__(self, args: Namespace, *arguments: object, actor_cls: type | None = None, **options: object) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        super().__init__(copy.copy(args), *arguments, **options)
        self.actor_class = cell_actor(self._rank_class(), actor_cls or MegatronTrainRayActor)
        self.groups: dict[int, Any] = {}
        self._version = getattr(self.args, "update_weight_start_version", 0)
        #: The cells whose engines have received the current update, and those whose last try failed.
        self._pushed: set[Cell] = set()
        self._failing: list[Cell] = []
        #: Each cell's incarnation and engines in its last update, or None if that failed.
        self._connections: dict[int, tuple[int, list[str]] | None] = {}

    def _rank_class(self) -> type[SlimeRank]:
        return SlimeRank

    def _splitter(self) -> Splitter:
        return slime_manager._splitter()

    def create(self, rollout_manager: ActorHandle | None = None) -> list[Any]:
        starts = super().create(rollout_manager)
        if self.role == "actor":
            self._version = max(self._version, self.run.history.version)
            self.run.engines = lambda: [engine.handle for engine in self._pool.engines()]
        return starts

    @functools.cached_property
    def _pool(self) -> EnginePool:
        return EnginePool(self.args, self._manager, self.run.slots, self.run.log)

    def start_host(self, index: int, args: Namespace, places: tuple[Any, Any, Any], made: list[Any]) -> list[Any]:
        group = actor_group.RayTrainGroup(args, 1, self.size, places, **self._options, actor_cls=self.actor_class)
        self.groups[index] = group
        starts: list[Any] = group.create()  # Given the manager, slime would wait for the current generation.
        made[:] = group._actor_handlers
        group.set_rollout_manager(self._manager)
        return starts

    def save_model(self, rollout_id: int, force_sync: bool = False) -> Any:
        """Save the dataset position first. slime saves it last, and silently rewinds the data if it is missing."""
        if self._manager is not None and getattr(self.args, "rollout_global_dataset", True):
            ray.get(self._manager.save.remote(rollout_id))
        return super().save_model(rollout_id, force_sync)

    def store(self, batch: dict[str, Any]) -> dict[str, Any]:
        return self._splitter().store(self.args, batch)

    def build_micro_batches(
        self,
        batch: dict[str, Any],
        steps: Sequence[Sequence[int]],
        global_batch_sizes: Sequence[int],
        filler: int,
    ) -> CellData:
        build = self._splitter().module.build_dp_schedule
        sizes = list(global_batch_sizes)
        return schedule.schedule_cell(build, self.args, self._config, batch[STORED], steps, global_batch_sizes=sizes)

    def update_weights(self) -> None:
        """Send the weights to all live engines, and retry if a cell or an engine dies meanwhile.

        A retry involves only the cells that failed or whose engines have changed. If it keeps failing, the engines
        that reject the weights are replaced, or else a minority of failing cells, once per update.

        Raises:
            NoLiveCells: No trainer cell is left.
            NoLiveEngines: No engine is left.
            RuntimeError: The update keeps failing although nothing dies.
        """
        if self.args.debug_train_only:
            return
        send = self._through_disk if self.args.update_weight_transport == "disk" else self._push
        unexplained, replaced, retry = 0, False, False
        self._pushed.clear()
        while True:  # The restart budgets bound the number of deaths.
            self._pool.repair(self.next_rollout, paused=retry)
            self.cells.gather(wait=False)
            cells = self.cells.live
            if not cells:
                continue
            if (error := send(cells)) is None:
                break
            retry = True
            unexplained += all(cell.alive for cell in cells) and not self._pool.await_death()
            if unexplained >= _UPDATE_TRIES and self._drop_rejecting_engines(cells):
                unexplained = 0
            if unexplained >= _UPDATE_TRIES and not replaced and 0 < 2 * len(self._failing) <= len(cells):
                unexplained, replaced = 0, True
                for cell in self._failing:
                    self.cells.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, f"sending weights: {first_line(error)}"))
            if unexplained >= _UPDATE_TRIES:
                raise RuntimeError(
                    f"the engines did not accept weight version {self._version + 1}: {first_line(error)}"
                ) from error
        ray.get(self._manager.end_update.remote())
        self._version = self.cells.version = self._version + 1
        self.run.begin(self.next_rollout)

    def _push(self, cells: Sequence[Cell]) -> Exception | None:
        """Let every cell send the weights to its own engines in parallel. Return the first error, if any."""
        engines = self._pool.engines()
        assigned, self._failing = self._assign(cells, engines), []
        if error := self._disconnect_changed(assigned):
            return error
        due = {cell: own for cell, own in assigned.items() if cell not in self._pushed}
        failed = self._send(due)
        self._connections.update(dict.fromkeys(failed))
        self._pushed.update(cell for cell in due if cell.index not in failed)
        self._failing = [cell for cell in due if cell.index in failed]
        if failed:
            return next(iter(failed.values()))
        ray.get(self._manager.clear_updatable_num_new_engines.remote())
        return self._pool.call(engines, lambda engine: engine.continue_generation.remote(), self.timeouts.progress_s)

    def _send(self, assigned: dict[Cell, list[Engine]]) -> dict[int, Exception]:
        """Update each cell's engines and leave them paused. Return the errors by cell."""
        cells, limit_s = list(assigned), self.timeouts.progress_s
        if self.args.colocate:  # slime pauses only the engines on the sender's own GPUs.
            adopted = [engine for cell in cells for engine in assigned[cell] if self._is_remote(cell, engine)]
            error = self._pool.call(adopted, lambda engine: engine.pause_generation.remote(), limit_s)
            if error := error or self._pool.call(adopted, lambda engine: engine.flush_cache.remote(), limit_s):
                return {cell.index: error for cell in cells}

        def push(cell: Cell, actor: Any) -> Any:
            own = assigned[cell]
            return actor.push.remote(
                self._version,
                [engine.handle for engine in own],
                None,  # slime's single lock would serialize the cells.
                [engine.gpu_count for engine in own],
                [self._offset(cell.index, engine.gpu_count, engine.gpu_offset) for engine in own],
                [engine.parallel_config for engine in own],
            )

        results, failed = self.cells.by_cell(cells, push, self.timeouts.checkpoint_s)
        for cell in cells:
            self._log_update(cell.index, assigned[cell], results.get(cell.index), failed.get(cell.index))
        return failed

    def _drop_rejecting_engines(self, cells: Sequence[Cell]) -> bool:
        """Update the failing cells' engines one at a time, from a working cell if there is one, and stop those that fail.

        Returns:
            Whether an engine was stopped or a cell died. None is stopped if no engine accepts the weights.
        """
        engines = self._pool.engines()
        assigned, live = self._assign(cells, engines), [one for one in engines if one.handle is not None]
        working = [cell for cell in cells if cell not in self._failing]
        suspects = [(cell, engine) for cell in self._failing for engine in assigned[cell] if engine.handle is not None]
        errors = {}
        for cell, engine in suspects:
            sender = working[0] if working else cell
            places = [one for one in assigned[sender] if not self._is_remote(sender, one)]
            alone = [one if one is engine else replace(one, handle=None) for one in places]
            self._pushed.clear()
            self._connections = dict.fromkeys(self._connections)
            if self._disconnect(cells, live):
                return True
            if failed := self._send({sender: alone + [engine] * self._is_remote(sender, engine)}):
                errors[engine.number] = failed[sender.index]
            if not sender.alive:
                return True
        if len(errors) in (0, len(live)):
            return False
        for number, error in errors.items():
            self._pool.drop(number, error)
        return True

    def _is_remote(self, cell: Cell, engine: Engine) -> bool:
        return self._offset(cell.index, engine.gpu_count, engine.gpu_offset) == self.size

    def _assign(self, cells: Sequence[Cell], engines: Sequence[Engine]) -> dict[Cell, list[Engine]]:
        """Assign engines to cells. A dead colocated engine keeps its place, because slime's gather groups are fixed."""
        kept = [one for one in engines if one.handle is not None or not all(self._is_remote(c, one) for c in cells)]
        counts, offsets = [one.gpu_count for one in kept], [one.gpu_offset for one in kept]
        pairs = self._pairs([cell.index for cell in cells], counts, offsets)
        return {cell: [kept[i] for i in pairs[cell.index]] for cell in cells}

    def _disconnect_changed(self, assigned: dict[Cell, list[Engine]]) -> Exception | None:
        """Disconnect the cells whose engines have changed. slime reuses the process groups' names."""
        current = {
            cell.index: (cell.incarnation, [one.handle._actor_id.hex() for one in engines if one.handle is not None])
            for cell, engines in assigned.items()
        }
        # External engines outlive a driver, and may still be in the previous one's groups.
        fresh = not self._connections and self.run.history.first is None
        changed = [cell for cell in assigned if current[cell.index] != self._connections.get(cell.index)]
        self._connections.update(current)
        self._pushed.difference_update(changed)
        if fresh or not changed:
            return None
        return self._disconnect(changed, [engine for cell in changed for engine in assigned[cell]])

    def _disconnect(self, cells: Sequence[Cell], engines: Sequence[Engine]) -> Exception | None:
        """Destroy both ends of their process groups at once, and stop the engines that do not answer."""
        limit_s = self.args.cross_cell_timeout + _BROADCAST_EXIT_S
        ranks = [actor.leave_engines.remote() for cell in cells for actor in cell.actors]
        stages = range(self.args.pipeline_model_parallel_size)
        names = ["slime"] if self.args.colocate else [f"slime-pp_{stage}" for stage in stages]
        error = self._pool.call(engines, lambda one: list(map(one.destroy_weights_update_group.remote, names)), limit_s)
        ray.wait(ranks, num_returns=len(ranks), timeout=limit_s)
        return error

    def _log_update(
        self, cell: int, engines: Sequence[Engine], sent: Sequence[dict[str, str]] | None, error: Exception | None
    ) -> None:
        """Log the outcome of one cell's update and, with --check-weights, the checksums at both ends."""
        log = functools.partial(self.run.log.append, version=self._version + 1)
        live = [engine for engine in engines if engine.handle is not None]
        if self.args.check_weights and sent and live:
            checksums = {name: checksum for rank in sent for name, checksum in rank.items()}
            log("weights", side="trainer", cell=cell, model="actor", checksum=combined(checksums))
            for engine in live:
                with suppress(ray.exceptions.RayError):  # The next call to the engine reports its death.
                    checksums = ray.get(engine.handle.check_weights.remote(action="checksum"))["checksums"]
                    log("weights", side="rollout", cell=engine.number, model="actor", checksum=combined(checksums))
        cause = {} if error is None else {"cause": first_line(error)}
        for engine in live:
            log("refit", trainer_cell=cell, rollout_cell=engine.number, ok=error is None, **cause)

    def _through_disk(self, cells: Sequence[Cell]) -> Exception | None:
        """Let one cell write the weights for all engines, through slime's own train group."""
        group = self.groups[cells[0].index]
        group._disk_weight_version = self._version
        try:
            ray.get([actor.set_weight_version.remote(self._version) for actor in cells[0].actors])
            group.update_weights()
        except (ray.exceptions.RayActorError, ray.exceptions.RayTaskError) as error:
            self.cells.died(cells[0])
            return error
        except ray.exceptions.GetTimeoutError as error:  # An engine that hangs in the update answers no other call.
            self._pool.call(self._pool.engines(), lambda engine: engine.get_url.remote(), self.args.cross_cell_timeout)
            return error
        return None


def _keep_manager_near_driver() -> None:
    def near(**given: object) -> Any:
        return options(**{"scheduling_strategy": near_driver(), **given})

    options = patch(rollout.RolloutManager, "options", near, reason="Losing a worker node must not kill the manager.")


def _install(cells: type[SlimeCells], derive_manager: Callable[[type], type]) -> None:
    require(
        "slime.ray.train_actor.TrainRayActor",
        "_get_current_node_ip_and_free_port",
        params=("start_port",),
        reason="Each cell reserves its rendezvous port.",
    )
    derive_actor("slime.ray.rollout", "RolloutManager", derive_manager)
    patch(actor_group, "ray", RayWithThreads(), reason="Train actors need threads for heartbeats and votes.")
    patch(placement_group, "RayTrainGroup", cells, reason="slime's scripts train in cells.")
    _keep_manager_near_driver()


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    _install(SlimeCells, slime_manager.keep_batches_whole)
