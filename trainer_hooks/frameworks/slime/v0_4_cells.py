"""Trainer cells for slime 0.4.0. This was written from its source, and has never run on it."""

from __future__ import annotations

import copy
import functools
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import ray
from ray.actor import ActorHandle
from slime.data import batch_builder

from megatron_rollout.patches import Original, patch, wrapper_of
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.driver.pool import ServerPool
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.restart.last_save import save_live_state
from trainer_hooks.frameworks.rollouts.generation_time import GenerationTimer
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck
from trainer_hooks.frameworks.server_losses import NoLiveEngines
from trainer_hooks.frameworks.servers.actors import failures
from trainer_hooks.frameworks.servers.control import LogEntry, RolloutServer, ServerReport, entry_of
from trainer_hooks.frameworks.servers.router import extend_retries
from trainer_hooks.frameworks.servers.states import ServerEvent, ServerSlots
from trainer_hooks.frameworks.settings import SETTINGS
from trainer_hooks.frameworks.slime.actor import SlimeRank
from trainer_hooks.frameworks.slime.batches import Splitter
from trainer_hooks.frameworks.slime.cells import SlimeCells, install_cells
from trainer_hooks.frameworks.slime.v0_4 import watch_servers
from trainer_hooks.stop.listener import listener

_SPLITTER = Splitter(batch_builder, batch_builder.BatchBuilder.split_by_dp)


class _Rank(SlimeRank):
    """A rank for slime 0.4.0. It emulates --keep-old-actor, which a retried rollout needs for its old logprobs."""

    def init(self, args: Namespace, role: str, **options: object) -> int:
        start = super().init(args, role, **options)
        if not hasattr(self.weights_backuper, "copy"):
            self.weights_backuper.copy = self._copy_backup  # type: ignore[method-assign]
        return start

    def _copy_backup(self, *, src_tag: str, dst_tag: str) -> None:
        for name, tensor in self.weights_backuper.get(src_tag).items():
            self.weights_backuper.get(dst_tag)[name].copy_(tensor)

    def compute_log_prob(self, *arguments: object, **options: object) -> object:
        switches = self.args.keep_old_actor and self._active_model_tag == "actor"
        if switches:
            self._switch_model("old_actor")
        log_probs = super().compute_log_prob(*arguments, **options)  # type: ignore[misc]
        if switches:
            self._switch_model("actor")
        return log_probs


class _Cells(SlimeCells):
    _rank_class = _Rank
    _splitter = _SPLITTER
    servers_outlive_manager = True
    #: The options that `_withhold` has removed, and the groups that are running.
    withheld: ClassVar[dict[str, object]] = {}
    running: ClassVar[list[_Cells]] = []

    def __init__(self, args: Namespace, *arguments: Any, **options: Any) -> None:
        args = copy.copy(args)
        vars(args).update(self.withheld)
        super().__init__(args, *arguments, **options)

    @functools.cached_property
    def _pool(self) -> ServerPool:
        pool = ServerPool(self.args, self._manager, None, self.run.log)
        pool.control = _SlimeRestarts(self.args, self._manager)
        return pool

    def create(self, rollout_manager: ActorHandle | None = None) -> list[int]:
        if rollout_manager is not None:
            # This returns the role's checkpoint. No actors are registered, because cells replace theirs.
            registered = rollout_manager.register_training_actors.remote(self.role, [], self.args)
            vars(self.args).update(ray.get(registered))
        starts = super().create(rollout_manager)
        self.running.append(self)
        return starts

    def async_train(self, rollout_id: int, rollout_data_ref: Any, *more: Any, **options: Any) -> list[Any]:
        # Only the first role to train finds these fields.
        if timed := vars(rollout_data_ref[0]).pop("generation_ended", None):
            self.run.log.append("generation_ended", **timed)
        if checked := vars(rollout_data_ref[0]).pop("weight_versions", None):
            self.run.log.append("weight_versions", rollout_id=rollout_id, **checked)
        return super().async_train(rollout_id, rollout_data_ref, *more, **options)

    def _end(self) -> None:
        if self in self.running:
            self.running.remove(self)
        super()._end()


class _SlimeRestarts:
    """A `ServerControl` without our supervisor: slime restarts dead servers in place, and only at a weight update."""

    def __init__(self, args: Namespace, manager: ActorHandle) -> None:
        self._args = args
        self._manager = manager
        self._entries: list[LogEntry] = []
        self._dead: set[int] = set()
        self._incarnations: Counter[int] = Counter()

    def roster(self) -> list[RolloutServer]:
        handles, _, _, counts, offsets, configs = ray.get(self._manager.get_updatable_engines_and_lock.remote())
        rows = zip(handles, counts, offsets, configs, strict=True)
        return [RolloutServer(number, *row) for number, row in enumerate(rows)]

    def report(self, received: int) -> ServerReport:
        return ServerReport(self._entries[received:])

    def find_deaths(self) -> None:
        pings = {server.number: server.handle.get_url.remote() for server in self.roster() if server.handle is not None}
        for number, error in failures(pings, self._args.cross_cell_timeout):
            if not self._args.rollout_external:
                self.drop(number, first_line(error))

    def drop(self, number: int, cause: str) -> None:
        ray.get(self._manager.remove_engine.remote(number))
        self._note_changes(cause)

    def prepare_update(self, rollout_id: int, paused: bool, wait_for_all: bool) -> None:
        ray.get(self._manager.health_monitoring_pause.remote())
        if paused or self._args.offload_rollout:  # slime's check would kill paused and offloaded servers.
            self.find_deaths()
        elif not self._args.rollout_external:
            ray.get(self._manager.remove_unhealthy_engines.remote())
        self._note_changes("it failed slime's health check")
        if any(self._incarnations[number] > self._args.max_cell_restarts for number in self._dead):
            if len(self._dead) == len(self.roster()):
                raise NoLiveEngines("all rollout servers have died, and one has used up its restarts")
        elif self._dead:  # slime restarts all or none.
            ray.get(self._manager.recover_updatable_engines.remote(), timeout=2 * self._args.cell_start_timeout)
            self._note_changes("")

    def _note_changes(self, cause: str) -> None:
        dead = {server.number for server in self.roster() if server.handle is None}
        for number in sorted(dead - self._dead):
            self._entries.append(
                entry_of(ServerEvent("cell_dead", number, self._incarnations[number], cause or "it died"))
            )
            self._incarnations[number] += 1
        for number in sorted(self._dead - dead):
            self._entries.append(entry_of(ServerEvent("cell_restarted", number, self._incarnations[number])))
        self._dead = dead

    def follow_hardware(self, places: Mapping[int, ServerSlots]) -> None:
        """Ignore changes of the servers' GPUs, because slime 0.4.0 places its servers itself."""

    def end_update(self, version: int) -> None:
        ray.get(self._manager.end_update.remote(version, any(self._incarnations.values())))

    def begin_rescue(self) -> bool:
        return False

    def end_rescue(self, failure: str) -> None:
        """Do nothing, because this class never begins an emergency weight update."""


def _with_borrowed_engines(manager: type) -> type:
    """Derive the rollout manager class for trainer cells in slime 0.4.0.

    In this version, the actor `serving` owns and restarts the engines, and the manager's `servers` is only a copy.
    """
    base: Any = with_early_position(manager, _Cells.withheld)

    class BorrowingManager(base):
        #: The servers' weight version and whether one has restarted, from the first weight update on.
        _served: tuple[int, bool] | None = None
        _checked: dict[str, object] | None = None
        _timed: dict[str, object] | None = None

        def __init__(self, *args: object, **kwargs: object) -> None:
            reason = "The event log decides where a run with cells resumes, and slime's journal could disagree."
            patch("slime.ray.training_recovery", "training_recovery_enabled", lambda args: False, reason=reason)
            super().__init__(*args, **kwargs)
            self._versions = VersionCheck(self.args, serves_frozen_models=len(self.servers) > 1)
            unsplit = functools.partial(_SPLITTER.unsplit, self.args)
            patch(self.batch_builder, "split_by_dp", unsplit, reason="The driver splits batches among live cells.")

        def generate(self, rollout_id: int) -> object:
            boxes = base.generate(self, rollout_id)
            boxes[0].weight_versions = self._checked  # Only the driver writes the event log.
            boxes[0].generation_ended = self._timed
            return boxes

        def _get_rollout_data(self, rollout_id: int) -> Sequence[Any]:
            timer = GenerationTimer(self.args, rollout_id)
            rollout: Sequence[Any] = base._get_rollout_data(self, rollout_id)
            if self._served and not self.args.load_debug_rollout_data:
                self._timed = timer.ended(rollout[0])
                version, has_restarted = self._served
                self._checked = self._versions.check(rollout[0], version, version, has_restarted)
            return rollout

        def end_update(self, version: int, has_restarted: bool) -> None:
            self.clear_updatable_num_new_engines()
            self._served = version, has_restarted

        def remove_engine(self, number: int) -> None:
            self.servers = ray.get(self.serving.__ray_call__.remote(_remove_engine, number))

        def remove_unhealthy_engines(self) -> None:
            self.servers = ray.get(self.serving.finish_rollout.remote())

    return BorrowingManager


def _remove_engine(serving: Any, number: int) -> object:
    """Stop one engine as slime's health check would, so that slime restarts it. This runs in `ServingCluster`."""
    groups = serving._updatable_server().server_groups
    group, index = [(group, index) for group in groups for index in range(len(group.engines))][number]
    group.retire_engine(index, timeout=serving.args.rollout_health_check_timeout)
    return serving.servers


def _end_cells_first() -> None:
    @wrapper_of("slime.ray.placement_group.RolloutStartup", "close")
    def close_after_cells(original: Original, startup: object, **options: object) -> None:
        """End the cells before slime 0.4.0 releases their GPUs, which would look like the death of all."""
        try:
            if (error := sys.exception()) is not None:  # The launcher sees it only after the cells' end.
                listener.begin_exit()
                save_live_state(error)
            for group in _Cells.running[::-1]:
                group._end()
        finally:
            original(startup, **options)


def _withhold(args: Namespace) -> dict[str, object]:
    """Remove the options that concern only cells from `args`, and return them.

    slime reuses its servers after a restart of the driver only if the options are unchanged.
    """
    groups = [
        option_group
        for option_group in add_launcher_arguments(ArgumentParser())._action_groups
        if "cells" in str(option_group.title)
    ]
    names = [action.dest for group in groups for action in group._group_actions]
    return {name: vars(args).pop(name) for name in (*names, SETTINGS) if name in args}


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    extend_retries(args)
    if not args.rollout_external:
        watch_servers()
    _Cells.withheld = _withhold(args)
    install_cells(_Cells, _with_borrowed_engines)  # The manager's class keeps the withheld options.
    _end_cells_first()
