"""Log a run's rollouts, save its dataset position and its recovery checkpoints, and end it while its trainer lives."""

from __future__ import annotations

import asyncio
import logging
import operator
import shutil
import sys
import time
from argparse import Namespace
from typing import Any, ClassVar, cast

import ray
from miles.ray.checkpointer import PeriodicCheckpointer
from miles.ray.rollout.rollout_executor import compute_rollout_checkpoint_dir

from megatron_rollout.patches import Original
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.supervision.restarts import RestartPolicy
from trainer_hooks.frameworks.checkpoints.data_position import recovery_save_problem
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.resume import load_own_checkpoint
from trainer_hooks.frameworks.checkpoints.retention import taken_path
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.driver.live_groups import live_groups
from trainer_hooks.frameworks.driver.lost_evaluation import lost_evaluation, require_time
from trainer_hooks.frameworks.driver.manager_watch import GenerationWatch
from trainer_hooks.frameworks.driver.scheduled_saves import ROLLOUT
from trainer_hooks.frameworks.driver.shares import sample_ids
from trainer_hooks.frameworks.driver.tracking import finish_wandb_on_ranks
from trainer_hooks.frameworks.miles.cells import CellsHandle, MilesCells, take_over_trainers
from trainer_hooks.frameworks.miles.engines import InferenceHandle, servers, watch_servers
from trainer_hooks.frameworks.miles.placement import start_workers_near_driver
from trainer_hooks.frameworks.miles.role import Role, TrainerHandle, batches
from trainer_hooks.frameworks.miles.specs import change_specs
from trainer_hooks.frameworks.miles.store import stored_batches
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.miles.workers import POLL_S, Handle, Pool, watched
from trainer_hooks.frameworks.restart.failed_nodes import leave_failing_gpus
from trainer_hooks.frameworks.restart.launches import end_before_teardown
from trainer_hooks.frameworks.rollouts.prompt_data import log_prompt_data
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)


def follow_run(args: Namespace) -> None:
    """Put our classes between Miles' script and its workers. Call this in the driver."""
    start_workers_near_driver()
    watch_servers(args)
    Pool.restarts = RestartPolicy(max_restarts=args.max_cell_restarts)
    if not Settings(args).has_native_trainer:
        take_over_trainers()
    ranks: dict[str, object] = {"worker_class": f"{__package__}.actor.LoggedRank"}
    if not Settings(args).has_threaded_ranks:  # Miles would thread them for our replacement of servers too.
        ranks["concurrency_groups"] = None
    for target, fields in (
        (MilesTargets.create_ranks, ranks),
        (MilesTargets.create_controller, {"worker_class": f"{__package__}.controller.DiagnosingController"}),
        (MilesTargets.create_executor, {"worker_class": f"{__package__}.executor.RolloutExecutorWithPositions"}),
    ):
        reason = "Let the driver save through these workers, and learn of errors."
        change_specs(target, operator.methodcaller("model_copy", update=fields), reason)

    @MilesTargets.trainer_handle.wrapper()
    def logged_trainer(original: Original, config: Any, *, trainer_id: str, **options: object) -> object:
        """Log a role's steps, and save its checkpoints."""
        role = next(trainer.role for trainer in config.raw_megatron.trainers if trainer.trainer_id == trainer_id)
        role_args = options_by_role(args)[role]
        if not Settings(args).has_native_trainer:
            return CellsHandle(role_args, role, trainer_id)
        load_own_checkpoint(role_args, role)
        return TrainerHandle(original(config, trainer_id=trainer_id, **options), role_args, role, trainer_id)

    @MilesTargets.executor_handle.wrapper()
    def logged_executor(original: Original, **options: object) -> ExecutorHandle:
        """Log the rollouts and evaluations."""
        ExecutorHandle.current = ExecutorHandle(original(**options), args)
        return ExecutorHandle.current


def _roles() -> list[Role | MilesCells]:
    return cast(list[Role | MilesCells], list(live_groups.values()))


class ExecutorHandle(Handle):
    """The driver's handle on Miles' rollout executor.

    It saves the dataset position of a rollout as soon as that is generated, before train_async.py draws the next
    rollout's prompts. The trainer can then save at any later time, whatever becomes of the executor.

    Attributes:
        temporary_positions: The rollouts whose position only a recovery checkpoint could need.
    """

    current: ClassVar[ExecutorHandle]

    def __init__(self, handle: Any, args: Namespace) -> None:
        super().__init__(handle)
        self.temporary_positions: set[int] = set()
        self._generations = GenerationWatch(args, POLL_S)
        self._is_first = True
        self._args = args

    async def init(self) -> None:
        await self.handle.init_with_digest(self._args)
        await self.handle.keep_batches(self._args)

    async def end_start(self) -> None:
        """Before the launch's first rollout, or its end if it has none, repeat a lost evaluation and obey --stop-by."""
        if not self._is_first:
            return
        actor = live_groups["actor"]
        if (rollout := lost_evaluation(actor.args, actor.run.log.recovered, actor.next_rollout)) is not None:
            await InferenceHandle.current.prepare_eval()
            await self.eval(rollout)
        self._is_first = False
        require_time(actor.args, actor.next_rollout, is_start=True)

    async def get(self, rollout_id: int) -> object:
        if self._is_first:
            log_prompt_data(self._args, _roles()[0].run.log, await watched(self.handle.report_data()))
        await self.end_start()
        batch, means = await self._generate(rollout_id, False, self._get_with_position(rollout_id))
        batches[rollout_id] = {"samples": sample_ids(rollout_id, range(len(batch.sample_indices or ()))), **means}
        return batch

    async def _get_with_position(self, rollout_id: int) -> object:
        batch = await self.handle.get(rollout_id)
        args = _roles()[0].args
        if batch.data_ref is not None:  # Otherwise Miles has waited in vain for a batch.
            stored_batches[rollout_id] = await self.handle.store_batch()
        if args.save and _may_save_position(args, rollout_id):
            self.temporary_positions.add(rollout_id)
            try:
                await self.handle.save_position(rollout_id)
            except ray.exceptions.RayTaskError as error:
                if not has_stock_data_source(args):  # Nothing would show that a checkpoint lacks its position.
                    raise
                logger.warning("The dataset position of rollout %d was not saved: %s", rollout_id, first_line(error))
                _delete_unused_position(args, rollout_id)  # An earlier launch may have left another one.
        return batch

    async def release(self, rollout_id: int) -> None:
        """Release a trained rollout. An early end does not wait for that, as the next generation may block the executor."""
        try:
            await watched(self.handle.release(rollout_id), [], _raise_if_abandoned)
        except Exception:
            if not Handle.is_abandoned:
                raise

    async def eval(self, rollout_id: int, **options: object) -> None:
        if self._is_first:  # `after_train` has made room for the later ones.
            deadline.require("evaluation")
        await self._generate(rollout_id, True, self.handle.eval(rollout_id, **options))

    async def _generate(self, rollout_id: int, is_evaluation: bool, call: Any) -> tuple[Any, dict[str, float]]:
        began, fields = time.monotonic(), {"rollout_id": rollout_id, "evaluation": is_evaluation}
        self._log("generation_began", **fields, servers=len(servers.cells))
        result = await watched(call, more=self._raise_if_overdue)
        ended, means = await watched(self.handle.take_report(rollout_id, is_evaluation))
        times = {"seconds": time.monotonic() - began, "at": time.time()}
        self._log("generation_ended", **fields | times | ended)
        if not is_evaluation:
            self._log("phase", phase="generate", **times)
        return result, means

    def _log(self, kind: str, **fields: object) -> None:
        _roles()[0].run.log.append(kind, **fields)
        self._generations.see(kind, fields)

    def _raise_if_overdue(self) -> None:
        if problem := self._generations.overdue():
            raise TimeoutError(problem)


def _raise_if_abandoned() -> None:
    if Handle.is_abandoned:
        raise TimeoutError("the launch is ending")


def _may_save_position(args: Namespace, rollout_id: int) -> bool:
    """A custom data source may write much, so it saves only for the checkpoints that are planned."""
    if script_saves_after(args, rollout_id):
        return True
    return not (taken_path if has_stock_data_source(args) else recovery_save_problem)(args, rollout_id)


def _delete_unused_position(args: Namespace, rollout_id: int) -> bool:
    """Delete a dataset position unless it has a checkpoint, and return whether it is gone."""
    if is_unused := not path_of(args.save, rollout_id).exists():
        shutil.rmtree(compute_rollout_checkpoint_dir(args.save, rollout_id=rollout_id), ignore_errors=True)
    return is_unused


class RunCheckpointer(PeriodicCheckpointer):
    """Miles' own schedule of saves, and ours. This is the class of its --custom-checkpointer-path."""

    def __init__(self, args: object, context: Any) -> None:
        names = ("save_parts", "num_rollout_per_epoch", "trainers", "weights_exporter")
        super().__init__(args, **{name: getattr(context, name) for name in names})
        self._actor = _roles()[0]
        self._actor.run.has_begun = True

    async def after_train(self, rollout_id: int) -> None:
        """Save what is due, and then obey a stop."""
        del batches[rollout_id]
        stored_batches.pop(rollout_id, None)
        self._actor.trained = rollout_id  # Also if only the critic has trained.
        self._actor.next_rollout = rollout_id + 1
        args, positions = self._actor.args, ExecutorHandle.current.temporary_positions
        positions -= {number for number in positions if number < rollout_id and _delete_unused_position(args, number)}
        if self.save_due(rollout_id):
            positions.discard(rollout_id)
        elif args.save:
            for role in reversed(_roles()):
                role.save_for_recovery(rollout_id)
        await super().after_train(rollout_id)
        listener.allow(ROLLOUT)
        require_time(args, rollout_id + 1)
        if rollout_id + 1 < args.num_rollout:
            leave_failing_gpus([*servers.failing.values(), *self._actor.failing_gpus()])

    async def close(self, succeeded: bool) -> None:
        """End the launch. Miles stops its trainer right after this."""
        actor, run = self._actor, self._actor.run
        Handle.is_abandoned = not succeeded
        asyncio.get_running_loop().set_exception_handler(_report_unless_exit)
        try:
            if succeeded:
                await ExecutorHandle.current.end_start()
                await super().close(succeeded)
                for role in _roles():
                    role.saver.complete_pending()
                run.finish_if_complete(actor.next_rollout, actor.args.num_rollout)
            end_before_teardown(None if succeeded else sys.exception())
        finally:
            for trainer in run.roles.values() if actor.args.use_wandb else ():
                finish_wandb_on_ranks(trainer)


def _report_unless_exit(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """A stopped launch exits from inside the script's task. asyncio would bury its last message under a traceback."""
    if not isinstance(context.get("exception"), SystemExit):
        loop.default_exception_handler(context)
