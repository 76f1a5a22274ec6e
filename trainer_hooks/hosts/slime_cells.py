"""slime's own trainer in cells: its hooks, its micro-batches, and its weight updates, each cell to its own engines.

For the commit in `slime.py`, and for 0.4.0.
"""

from __future__ import annotations

import copy
import functools
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import ray
from slime.ray import actor_group, placement_group
from slime.ray.utils import Lock

from megatron_rollout.refit.checksums import combined
from trainer_hooks.cells.health import first_line
from trainer_hooks.hosts import schedule, slime_manager
from trainer_hooks.hosts.group import HostCells, RayWithThreads
from trainer_hooks.hosts.launch import derive_actor
from trainer_hooks.hosts.rank import CellData, cell_actor
from trainer_hooks.hosts.slime_actor import SlimeRank
from trainer_hooks.slime import keeps_engines

#: slime 0.4.0 lets a run take up the engines and batches of one that failed only if it finds its options unchanged. It does
#: not see these: the first is new each time, the others may be why the run failed.
_WITHHELD = (
    "output_dir", "inject_fault", "max_cell_restarts", "cell_start_timeout", "cell_progress_timeout", "cross_cell_timeout",
)  # fmt: skip


class SlimeCells(HostCells):
    """In the place of slime's `RayTrainGroup`."""

    #: the values of `_WITHHELD`; the groups that have cells
    withheld: dict[str, Any] = {}
    created: list[SlimeCells] = []

    def __init__(self, args: Any, *arguments: Any, actor_cls: Any = None, **options: Any) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        args = copy.copy(args)
        vars(args).update(self.withheld)
        super().__init__(args, *arguments, **options)
        self.actor_class = cell_actor(SlimeRank, actor_cls or MegatronTrainRayActor)
        self.groups: dict[int, Any] = {}
        self._version = getattr(self.args, "update_weight_start_version", 0)
        self._locks: dict[int, Any] = {}
        self._held: dict[int, list[str]] = {}
        self._replaced: Counter[int] = Counter()

    def create(self, rollout_manager: Any = None) -> list[Any]:
        if keeps_engines() and rollout_manager is not None:
            # the checkpoint that this role goes on from. slime gets no actors to end: they come and go
            registered = rollout_manager.register_training_actors.remote(self.role, [], self.args)
            vars(self.args).update(ray.get(registered))
        starts = super().create(rollout_manager)
        self.created.append(self)
        if self.role == "actor":
            self.run.engines = lambda: self._engines()[0]
        return starts

    def start_host(self, index: int, args: Any, places: tuple[Any, Any, Any], made: list[Any]) -> list[Any]:
        class Group(actor_group.RayTrainGroup):
            def _allocate_gpus_for_actor(self, *arguments: Any) -> None:
                super()._allocate_gpus_for_actor(*arguments)
                made[:] = self._actor_handlers

        group = Group(args, 1, self.size, places, **self._options, actor_cls=self.actor_class)
        self.groups[index] = group
        starts: list[Any] = group.create()  # with the manager, 0.4.0 waits for it while it generates
        group.set_rollout_manager(self._manager)
        return starts

    def cut(
        self,
        batch: dict[str, Any],
        steps: Sequence[Sequence[int]],
        global_batch_sizes: Sequence[int],
        filler: int,
    ) -> CellData:
        split = functools.partial(slime_manager.split, self.args, self._config, batch)
        return schedule.cut(slime_manager.splitting, split, steps, global_batch_sizes, filler)

    def _end(self) -> None:
        if self in self.created:
            self.created.remove(self)
        super()._end()

    # -- weights --------------------------------------------------------------------------------------------------------

    def update_weights(self) -> None:
        """Every live cell pushes the weights to its own engines, all at once. Raises RuntimeError, NoLiveCells."""
        if self.args.debug_train_only:
            return
        if self.args.update_weight_transport == "disk":
            self._through_disk()
            return
        error: Exception | None = None
        for _ in range(2 + len(self.cells.cells)):
            if slime_manager.replaces_engines(self.args):
                self._replace_engines()
            error = self._push()
            if error is None:
                self._version = self.cells.version = self._version + 1
                self.run.begin(self.next_rollout)
                return
        cause = first_line(error) if error else ""
        raise RuntimeError(
            f"the weights of version {self._version + 1} did not get into the engines: {cause}"
        ) from error

    def _engines(self) -> Any:
        """slime's engines (None for one that is dead), its lock, the number of new ones, and what else it knows of them."""
        return ray.get(self._manager.get_updatable_engines_and_lock.remote())

    def _replace_engines(self) -> None:
        """By slime, before each push: a dead engine would cost the cell that feeds it."""

        def log(kind: str, engine: int, **cause: str) -> None:
            self.run.log.append(kind, side="rollout", cell=engine, incarnation=self._replaced[engine], **cause)

        dead = ray.get(self._manager.find_dead_engines.remote())
        for engine in dead:
            log("cell_dead", engine, cause="slime found it dead")
            self._replaced[engine] += 1
        if dead:
            ray.get(self._manager.replace_dead_engines.remote())
        for engine in dead:
            log("cell_restarted", engine)

    def _push(self) -> Exception | None:
        """One try; the first error if a trainer cell or an engine died of it or in it."""
        engines, _, new, *columns = self._engines()
        self.cells.gather(wait=False)
        cells = self.cells.live
        live = [cell.index for cell in cells]
        mine = self._pairs(live, columns[0], columns[1])
        first = not self._held
        changed: list[int] = []
        for cell in live:
            held = [str(self.cells.cells[cell].incarnation), *(engines[i]._actor_id.hex() for i in mine[cell])]
            if held != self._held.get(cell) and not first:
                changed.append(cell)
            self._held[cell] = held
            if cell not in self._locks:  # the host's own lets one cell push at a time, and a dead one keeps it
                self._locks[cell] = Lock.options(num_cpus=0).remote()
        if changed:  # both ends at once
            ends = [actor.leave_engines.remote() for cell in changed for actor in self.cells.cells[cell].actors]
            self._disconnect([engines[i] for cell in changed for i in mine[cell]])
            ray.wait(ends, num_returns=len(ends), timeout=self.args.cross_cell_timeout)
        arguments = {
            cell: (
                self._version,
                [engines[i] for i in mine[cell]],
                self._locks[cell],
                [columns[0][i] for i in mine[cell]],
                [self._offset(cell, columns[0][i], columns[1][i]) for i in mine[cell]],
                [columns[2][i] for i in mine[cell]],
            )
            for cell in live
        }
        results, failed = self.cells.by_cell(
            cells,  # not who has come in their place since
            lambda cell, actor: actor.push.remote(*arguments[cell.index]),
            self.timeouts.checkpoint_s,
        )
        for cell in live:
            if self.args.check_weights and cell in results:
                self._log_weights(cell, results[cell], {number: engines[number] for number in mine[cell]})
            for engine in mine[cell]:
                cause = {} if cell in results else {"cause": first_line(failed[cell])}
                self.run.log.append(
                    "refit", version=self._version + 1, trainer_cell=cell, rollout_cell=engine, ok=not cause, **cause
                )
        for cell in failed:  # whoever pushes next connects anew; a new lock starts while the dead are replaced
            self._held[cell] = ["?"]
            self._locks[cell] = Lock.options(num_cpus=0).remote()
        for cell, error in failed.items():
            if self.cells.cells[cell].alive and not slime_manager.replaces_engines(self.args):
                raise error
        if failed:
            return next(iter(failed.values()))
        if new:
            ray.get(self._manager.clear_updatable_num_new_engines.remote())
        return None

    def _log_weights(self, cell: int, sent: Sequence[dict[str, str]], engines: dict[int, Any]) -> None:
        """Checksums of what the ranks of a trainer cell have sent, and of what its engines hold, by number."""

        def log(side: str, number: int, checksums: dict[str, str]) -> None:
            checksum, version = combined(checksums), self._version + 1
            self.run.log.append("weights", side=side, cell=number, model="actor", version=version, checksum=checksum)

        if engines:  # else it has sent nothing
            log("trainer", cell, {name: checksum for rank in sent for name, checksum in rank.items()})
        for number, engine in engines.items():
            with suppress(ray.exceptions.RayError):  # it has died since: the next update finds that
                log("rollout", number, ray.get(engine.check_weights.remote(action="checksum"))["checksums"])

    def _disconnect(self, engines: Sequence[Any]) -> None:
        """They may still be in the group of another cell, dead or alive, which has the same name."""
        names = [f"slime-pp_{stage}" for stage in range(self.args.pipeline_model_parallel_size)]
        if self.args.colocate:
            names = ["slime"]
        leaving = [engine.destroy_weights_update_group.remote(name) for engine in engines for name in names]
        done, hanging = ray.wait(leaving, num_returns=len(leaving), timeout=self.args.cross_cell_timeout)
        if hanging:
            raise RuntimeError(
                f"{len(hanging)} engines hang in the weight update of a trainer cell that died: restart them "
                f"(--use-fault-tolerance lets slime do so)"
            )

    def _through_disk(self) -> None:
        """By one cell, for all engines, as slime's own group does it."""
        while True:
            self.cells.gather(wait=False)  # with --colocate a replacement starts only when the trainers have their turn
            if slime_manager.replaces_engines(self.args):
                self._replace_engines()
            cell = self.cells.live[0]
            group = self.groups[cell.index]
            group._disk_weight_version = self._version
            try:
                ray.get([actor.set_weight_version.remote(self._version) for actor in cell.actors])
                group.update_weights()
            except ray.exceptions.RayActorError:
                if self.cells.died(cell):
                    continue
                raise
            self._version += 1
            return


def _end_cells_first() -> None:
    """0.4.0 gives the trainer's GPUs back before its script ends: cells would die of it, and be replaced."""
    close = placement_group.RolloutStartup.close

    def close_after_cells(startup: Any, **options: Any) -> None:
        try:
            for group in SlimeCells.created[::-1]:
                group._end()
        finally:
            close(startup, **options)

    placement_group.RolloutStartup.close = close_after_cells


def use_trainer_cells(args: Any) -> None:
    """In the driver: slime's scripts make cells from now on."""
    derive_actor("slime.ray.rollout", "RolloutManager", slime_manager.keep_batches_whole)
    actor_group.ray = RayWithThreads()
    placement_group.RayTrainGroup = SlimeCells
    if keeps_engines():
        SlimeCells.withheld = {name: vars(args).pop(name) for name in _WITHHELD}
        _end_cells_first()
