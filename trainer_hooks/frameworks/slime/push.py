"""The driver side of a weight update in slime: each cell sends to its own servers, and what fails is repeated."""

from __future__ import annotations

import functools
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray.actor_group import RayTrainGroup

from megatron_rollout.refit.checksums import combined
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.servers.control import RolloutServer
from trainer_hooks.frameworks.servers.updates import LEAVE_BROADCAST_S, UpdatingCells
from trainer_hooks.frameworks.slime.weights import EngineHandles


class PushingCells(UpdatingCells):
    """The part of `SlimeCells` that sends weights. `groups` has slime's own train group for each cell."""

    def __init__(self, args: Namespace, *arguments: Any, **options: Any) -> None:
        super().__init__(args, *arguments, **options)
        self.groups: dict[int, RayTrainGroup] = {}
        self._version = getattr(self.args, "update_weight_start_version", 0)
        #: The cells whose engines have received the current update.
        self._pushed: set[Cell] = set()
        #: Each cell's incarnation and engines in its last update, or None if that failed.
        self._connections: dict[int, tuple[int, list[str]] | None] = {}

    def _send_weights(self) -> None:
        self._pushed.clear()
        super()._send_weights()

    def _try_update(self, cells: Sequence[Cell]) -> Exception | None:
        """A retry involves only the cells that failed or whose servers have changed."""
        return self._through_disk(cells) if self.args.update_weight_transport == "disk" else self._push(cells)

    def _push(self, cells: Sequence[Cell]) -> Exception | None:
        """Let every cell send the weights to its own engines in parallel. Return the first error, if any."""
        engines = self._pool.engines()
        assigned = self._assign(cells, engines)
        if error := self._disconnect_changed(assigned):
            return error
        due = {cell: own for cell, own in assigned.items() if cell not in self._pushed}
        failed = self._send(due)
        self._connections.update(dict.fromkeys(failed))
        self._pushed.update(cell for cell in due if cell.index not in failed)
        self._failing = {cell: own for cell, own in due.items() if cell.index in failed}
        if failed:
            return next(iter(failed.values()))
        return self._resume(engines)

    def _send(self, assigned: dict[Cell, list[RolloutServer]]) -> dict[int, Exception]:
        """Update each cell's engines and leave them paused. Return the errors by cell."""
        cells = list(assigned)
        limit_s = self.timeouts.progress_s
        if self.args.colocate:  # slime pauses only the engines on the sender's own GPUs.
            adopted = [engine for cell in cells for engine in assigned[cell] if self._is_remote(cell, engine)]
            error = self._pool.call(adopted, lambda engine: engine.pause_generation.remote(), limit_s)
            if error := error or self._pool.call(adopted, lambda engine: engine.flush_cache.remote(), limit_s):
                return {cell.index: error for cell in cells}

        def push(cell: Cell, actor: ActorHandle) -> ray.ObjectRef:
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

    def _send_alone(self, sender: Cell, server: RolloutServer) -> Exception | None:
        engines = self._pool.engines()
        self._pushed.clear()
        self._connections = dict.fromkeys(self._connections)
        if error := self._disconnect(self.cells.live, engines):
            return error
        places = [one for one in engines if not self._is_remote(sender, one)]
        alone = [one if one.number == server.number else replace(one, handle=None) for one in places]
        if self._is_remote(sender, server):
            alone.append(server)
        return self._send({sender: alone}).get(sender.index)

    def _is_remote(self, cell: Cell, engine: RolloutServer) -> bool:
        return self._offset(cell.index, engine.gpu_count, engine.gpu_offset) == self.size

    def _assign(self, cells: Sequence[Cell], engines: Sequence[RolloutServer]) -> dict[Cell, list[RolloutServer]]:
        """Assign engines to cells. A dead colocated engine keeps its place, because slime's gather groups are fixed."""
        kept = [one for one in engines if one.handle is not None or not all(self._is_remote(c, one) for c in cells)]
        counts = [one.gpu_count for one in kept]
        offsets = [one.gpu_offset for one in kept]
        pairs = self._pairs([cell.index for cell in cells], counts, offsets)
        return {cell: [kept[i] for i in pairs[cell.index]] for cell in cells}

    def _disconnect_changed(self, assigned: dict[Cell, list[RolloutServer]]) -> Exception | None:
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

    def _disconnect(self, cells: Sequence[Cell], engines: Sequence[RolloutServer]) -> Exception | None:
        """Destroy both ends of their process groups at once, and stop the engines that do not answer."""
        limit_s = self.args.cross_cell_timeout + LEAVE_BROADCAST_S
        ranks = [actor.leave_engines.remote() for cell in cells for actor in cell.actors]
        stages = range(self.args.pipeline_model_parallel_size)
        names = ["slime"] if self.args.colocate else [f"slime-pp_{stage}" for stage in stages]
        error = self._pool.call(engines, lambda one: list(map(one.destroy_weights_update_group.remote, names)), limit_s)
        ray.wait(ranks, num_returns=len(ranks), timeout=limit_s)
        return error

    def _log_update(
        self,
        cell: int,
        engines: Sequence[RolloutServer],
        sent: Sequence[dict[str, str]] | None,
        error: Exception | None,
    ) -> None:
        """Log the outcome of one cell's update and, with --check-weights, the checksums at both ends."""
        log = functools.partial(self.run.log.append, version=self._version + 1)
        live = [engine for engine in engines if engine.handle is not None]
        if self.args.check_weights and sent and live:
            checksums = {name: checksum for rank in sent for name, checksum in rank.items()}
            log("weights", side="trainer", cell=cell, model="actor", checksum=combined(checksums))
            for engine in live:
                assert engine.handle is not None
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
        # slime would ask the rollout manager, which lists dead servers too and does not answer during a rollout.
        live = [one for one in self._pool.engines() if one.handle is not None]
        columns = [[getattr(one, name) for one in live] for name in ("gpu_count", "gpu_offset", "parallel_config")]
        try:
            group.set_rollout_manager(EngineHandles(([one.handle for one in live], None, len(live), *columns)))
            ray.get([actor.set_weight_version.remote(self._version) for actor in cells[0].actors])
            group.update_weights()
        except (ray.exceptions.RayActorError, ray.exceptions.RayTaskError) as error:
            self.cells.died(cells[0])
            return error
        except ray.exceptions.GetTimeoutError as error:  # An engine that hangs in the update answers no other call.
            self._pool.call(self._pool.engines(), lambda engine: engine.get_url.remote(), self.args.cross_cell_timeout)
            return error
        return None
