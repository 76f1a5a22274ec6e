"""slime's own trainer in cells: its hooks, its micro-batches, and its weight updates, each cell to its own engines.

For the commit in `slime.py`, and for 0.4.0.
"""

from __future__ import annotations

import copy
import functools
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import ray
import torch
from slime.ray import actor_group, placement_group
from slime.ray.utils import Lock
from slime.utils.routing_replay import RoutingReplay
from slime.utils.tensor_backper import TensorBackuper

from megatron_rollout.cross_world import end_waits
from megatron_rollout.process import fault_point
from megatron_rollout.refit.tensors import combined, tensor_checksum
from trainer_hooks.cells.health import first_line
from trainer_hooks.hosts import hooks, schedule, slime_manager
from trainer_hooks.hosts.group import HostCells, RayWithThreads
from trainer_hooks.hosts.launch import derive_actor
from trainer_hooks.hosts.rank import CellData, HostRank, OverCells, cell_actor
from trainer_hooks.slime import keeps_engines

#: slime 0.4.0 lets a run take up the engines and batches of one that failed only if it finds its options unchanged. It does
#: not see these: the first is new each time, the others may be why the run failed.
_WITHHELD = (
    "output_dir", "inject_fault", "max_cell_restarts", "cell_start_timeout", "cell_progress_timeout", "cross_cell_timeout",
)  # fmt: skip


def install(rank: HostRank) -> None:
    """slime's hooks, in the process of `rank`, before its model is built."""
    from slime.backends.megatron_utils import actor, model
    from slime.observability import logging_utils, train_metric_utils
    from slime.utils import distributed_utils

    forward_only = actor.forward_only
    contribution = train_metric_utils.rollout_log_metric_contribution
    reduce_log = train_metric_utils.gather_and_reduce_log_dict

    def contribution_over_cells(total: float, *, dp_size: int, **options: Any) -> Any:
        return contribution(total, dp_size=dp_size * rank.num_cells, **options)

    def reduce_log_over_cells(log: dict[str, Any], **options: Any) -> Any:
        """Each metric is a (sum, count), or a value of which the mean is taken."""
        cells = rank.num_cells
        pairs = torch.tensor([v if isinstance(v, tuple) else (v / cells, 1 / cells) for v in log.values()])
        rank.add_metrics([pairs])
        return reduce_log(dict(zip(log, map(tuple, pairs.tolist()), strict=True)), **options)

    def forward_over_cells(*arguments: Any, **options: Any) -> Any:
        def compute() -> Any:
            return forward_only(*arguments, **options)

        return rank.critic_values(compute) if rank.role == "critic" else compute()

    hooks.install(rank, model)
    hooks.log_once(rank, logging_utils)
    actor.forward_only = forward_over_cells
    train_metric_utils.rollout_log_metric_contribution = contribution_over_cells
    train_metric_utils.gather_and_reduce_log_dict = reduce_log_over_cells
    train_metric_utils.dist = OverCells(rank, metrics=True)
    distributed_utils.dist = OverCells(rank, metrics=False)  # advantage whitening


class SlimeRank(HostRank):
    """A rank of slime's trainer, and how it pushes weights to its own cell's engines only."""

    install = install
    _holds = ()  # the engines that this cell's updater is connected with

    def init(self, args: Any, role: str, **options: Any) -> Any:
        vars(args).setdefault("keep_old_actor", False)  # see `compute_log_prob`
        start = super().init(args, role, **options)
        if role == "critic":  # slime makes backups for policies only
            from slime.backends.megatron_utils.update_weight.common import named_params_and_buffers

            weights = functools.partial(named_params_and_buffers, self.args, self.model)
            create = getattr(TensorBackuper, "create", None)
            self.weights_backuper = create(weights, single_tag=None) if create else TensorBackuper(weights)
        if not hasattr(self.weights_backuper, "copy"):
            self.weights_backuper.copy = self._copy_backup
        return start

    def _copy_backup(self, *, src_tag: str, dst_tag: str) -> None:
        for name, tensor in self.weights_backuper.get(src_tag).items():
            self.weights_backuper.get(dst_tag)[name].copy_(tensor)

    def compute_log_prob(self, *arguments: Any, **options: Any) -> Any:
        """0.4.0 has no --keep-old-actor, by which `_first_policy` has old log-probs computed with the weights of then."""
        switches = self.args.keep_old_actor and self._active_model_tag == "actor"
        if switches:
            self._switch_model("old_actor")
        found = super().compute_log_prob(*arguments, **options)  # type: ignore[misc]
        if switches:
            self._switch_model("actor")
        return found

    def set_rollout_manager(self, rollout_manager: Any) -> None:
        """slime also tells it the layout, which `keep_batches_whole` does not need, and for which a replacement would wait
        until the next rollout is generated (`train_async.py`)."""
        self.rollout_manager = rollout_manager

    def forget_attempt(self) -> None:
        super().forget_attempt()
        RoutingReplay.clear_all()

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        super().pass_over(iterators, num_microbatches)
        for replay in RoutingReplay.all_routing_replays:  # of one router, an entry for each micro-batch
            replay.forward_index += num_microbatches
            replay.backward_index += num_microbatches
        if self.args.enable_mtp_training:  # slime logs this loss also where the process has never taken a step
            from megatron.core.transformer.multi_token_prediction import MTPLossLoggingHelper

            none = torch.zeros(self.args.mtp_num_layers, device=torch.cuda.current_device())
            MTPLossLoggingHelper.tracker.setdefault("values", none)

    def push(self, version: int, engines: Sequence[Any], lock: Any, *columns: Sequence[Any]) -> dict[str, str]:
        """slime's `update_weights`, which sees these engines and no others. version: the one before this update. columns:
        of the engines: GPU counts, GPU offsets within the cell, parallel layouts. Returns checksums of what was sent, by
        name, with --check-weights.

        Raises EngineLost: an engine is dead, not this rank.
        """
        names = [engine._actor_id.hex() for engine in engines]
        new = len(engines) if names != list(self._holds) else 0
        manager, updater = self.rollout_manager, self.weight_updater
        kept, again = self.args.keep_old_actor, updater.weight_version > version  # another cell's push failed
        self.args.keep_old_actor = kept and not again  # its copies have moved on already
        updater.weight_version = version
        found = (engines, lock, new, *columns)
        if not engines:  # more cells than engines: slime still moves its --keep-old-actor copies on in there
            found = ([None], lock, 0, *columns)
            self.weight_updater = SimpleNamespace(
                update_weights=lambda: None, connect_rollout_engines=lambda *_, **__: None
            )
        self.rollout_manager = _Engines(found)
        self._holds = ()  # an error in between: connect anew
        checksums: dict[str, str] = {}
        try:
            with self.phase("refit"), self._watched(updater, checksums):
                self.update_weights()
        except ray.exceptions.RayActorError as error:
            raise EngineLost(f"an engine of cell {self.cell} died in a weight update: {error}") from None
        finally:
            self.rollout_manager, self.weight_updater = manager, updater
            self.args.keep_old_actor, updater.weight_version = kept, version
        updater.weight_version = version + 1
        self._holds = tuple(names)
        return checksums

    def leave_engines(self) -> None:
        """This end of the group with its engines. NCCL takes one down only when all ranks of a node do so."""
        if (group := getattr(self.weight_updater, "_model_update_groups", None)) is not None:
            self.weight_updater._model_update_groups = None
            torch.distributed.destroy_process_group(group)

    def set_weight_version(self, version: int) -> None:
        self.weight_updater.weight_version = version

    @contextmanager
    def _watched(self, updater: Any, checksums: dict[str, str]) -> Iterator[None]:
        """Each bucket is progress. After a failure, which may be of one engine, the others do not wait for the rest; over
        NCCL they do, until their own time-out."""
        # to colocated engines, or over the network
        name = "_send_hf_params" if hasattr(updater, "_send_hf_params") else "_update_bucket_weights_from_distributed"
        inner = getattr(updater, name)

        def watched(chunk: Any, *arguments: Any, **options: Any) -> Any:
            self.moved()
            fault_point("refit")
            if self.args.check_weights:
                checksums.update({name: tensor_checksum(tensor) for name, tensor in chunk})
            return inner(chunk, *arguments, **options)

        setattr(updater, name, watched)
        try:
            yield
        except Exception:
            if (group := getattr(updater, "_model_update_groups", None)) is not None:
                end_waits(group)
            raise
        finally:
            setattr(updater, name, inner)


class EngineLost(RuntimeError):
    """An engine died in a weight update."""


class _Engines:
    """The rollout manager as slime's `update_weights` sees it: one cell's engines. What else it asks for, the driver has
    done."""

    def __init__(self, found: Any) -> None:
        self._found = found

    def __getattr__(self, name: str) -> Any:
        answer = self._found if name == "get_updatable_engines_and_lock" else None
        return SimpleNamespace(remote=lambda: ray.put(answer))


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
