"""Log a run's rollouts, save its dataset position and its recovery checkpoints, and end it while its trainer lives."""

from __future__ import annotations

import asyncio
import logging
import shutil
import sys
import time
from argparse import Namespace
from typing import Any, ClassVar, cast

import ray
from miles.ray.checkpointer import PeriodicCheckpointer
from miles.ray.rollout.rollout_executor import compute_rollout_checkpoint_dir
from miles.ray.specs.rollout import ROLLOUT_EXECUTOR_POOL_ID
from miles.ray.specs.train import TRAINER_CONCURRENCY_GROUPS
from miles.utils.workers.naming import compute_cell_id

from megatron_rollout.patches import Original
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.supervision.restarts import RestartPolicy
from trainer_hooks.frameworks.checkpoints.data_position import recovery_save_problem
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.resume import load_own_checkpoint
from trainer_hooks.frameworks.checkpoints.retention import taken_path
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.driver.live_groups import live_groups
from trainer_hooks.frameworks.driver.lost_evaluation import lost_evaluation
from trainer_hooks.frameworks.driver.manager_watch import GenerationWatch
from trainer_hooks.frameworks.driver.shares import sample_ids
from trainer_hooks.frameworks.driver.tracking import finish_wandb_on_ranks
from trainer_hooks.frameworks.miles_0_2.engines import InferenceHandle, servers, watch_servers
from trainer_hooks.frameworks.miles_0_2.hooks import take_report
from trainer_hooks.frameworks.miles_0_2.role import ROLLOUT, Role, TrainerHandle, batches
from trainer_hooks.frameworks.miles_0_2.targets import WorkerTargets
from trainer_hooks.frameworks.miles_0_2.workers import POLL_S, Handle, Pool, watched, workers_of
from trainer_hooks.frameworks.restart.failed_nodes import leave_failing_gpus
from trainer_hooks.frameworks.restart.launches import end_before_teardown
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)


def follow_run(args: Namespace) -> None:
    """Put our classes between Miles' script and its workers. Call this in the driver."""
    watch_servers(args)
    Pool.restarts = RestartPolicy(max_restarts=args.max_cell_restarts)
    ranks = {"worker_class": f"{__package__}.actor.LoggedRank", "concurrency_groups": TRAINER_CONCURRENCY_GROUPS}
    controller = {"worker_class": f"{__package__}.controller.DiagnosingController"}
    for target, fields in ((WorkerTargets.create_ranks, ranks), (WorkerTargets.create_controller, controller)):

        def create(config: object, create: Any = target.get(), fields: Any = fields) -> object:  # noqa: B008
            return create(config).model_copy(update=fields)

        target.replace(staticmethod(create), reason="Let the driver save through the trainer, and learn of its errors.")

    @WorkerTargets.trainer_handle.wrapper()
    def logged_trainer(original: Original, config: Any, *, trainer_id: str, **options: object) -> TrainerHandle:
        """Log a role's steps, and save its checkpoints."""
        role = next(trainer.role for trainer in config.raw_megatron.trainers if trainer.trainer_id == trainer_id)
        load_own_checkpoint(role_args := options_by_role(args)[role], role)
        return TrainerHandle(original(config, trainer_id=trainer_id, **options), role_args, role, trainer_id)

    @WorkerTargets.executor_handle.wrapper()
    def logged_executor(original: Original, **options: object) -> ExecutorHandle:
        """Log the rollouts and evaluations."""
        ExecutorHandle.current = ExecutorHandle(original(**options), args)
        return ExecutorHandle.current


def _roles() -> list[Role]:
    return cast(list[Role], list(live_groups.values()))


class ExecutorHandle(Handle):
    """The driver's handle on Miles' rollout executor."""

    current: ClassVar[ExecutorHandle]

    def __init__(self, handle: Any, args: Namespace) -> None:
        super().__init__(handle)
        self._generations = GenerationWatch(args, POLL_S)
        self._is_first = True

    async def repeat_lost_evaluation(self) -> None:
        """Do that before the launch's first rollout, or before its end if it has none."""
        actor, is_first, self._is_first = cast(Role, live_groups["actor"]), self._is_first, False
        if is_first and (rollout := lost_evaluation(actor.args, actor.log.recovered, actor.next_rollout)) is not None:
            await InferenceHandle.current.prepare_eval()
            await self.eval(rollout)

    async def get(self, rollout_id: int) -> object:
        await self.repeat_lost_evaluation()
        batch, means = await self._generate(rollout_id, False, self.handle.get(rollout_id))
        batches[rollout_id] = {"samples": sample_ids(rollout_id, range(len(batch.sample_indices or ()))), **means}
        return batch

    async def eval(self, rollout_id: int, **options: object) -> None:
        await self._generate(rollout_id, True, self.handle.eval(rollout_id, **options))

    async def _generate(self, rollout_id: int, is_evaluation: bool, call: Any) -> tuple[Any, dict[str, float]]:
        began, fields = time.monotonic(), {"rollout_id": rollout_id, "evaluation": is_evaluation}
        self._log("generation_began", **fields, servers=len(servers.cells))
        result = await watched(call, more=self._raise_if_overdue)
        (executor,) = workers_of(compute_cell_id(pool_id=ROLLOUT_EXECUTOR_POOL_ID, cell_index=0))
        ended, means = await watched(executor.__ray_call__.remote(take_report, rollout_id, is_evaluation))
        times = {"seconds": time.monotonic() - began, "at": time.time()}
        self._log("generation_ended", **fields | times | ended)
        if not is_evaluation:
            self._log("phase", phase="generate", **times)
        return result, means

    def _log(self, kind: str, **fields: object) -> None:
        _roles()[0].log.append(kind, **fields)
        self._generations.see(kind, fields)

    def _raise_if_overdue(self) -> None:
        if problem := self._generations.overdue():
            raise TimeoutError(problem)


class RunCheckpointer(PeriodicCheckpointer):
    """Miles' own schedule of saves, and ours. This is the class of its --custom-checkpointer-path."""

    def __init__(self, args: object, context: Any) -> None:
        names = ("save_parts", "num_rollout_per_epoch", "trainers", "weights_exporter")
        super().__init__(args, **{name: getattr(context, name) for name in names})
        self._actor = _roles()[0]
        self._actor.run.has_begun = True
        #: The rollouts whose position this launch has saved without being asked by the script.
        self._positions: list[int] = []

    def save_due(self, rollout_id: int) -> bool:
        """Make train_async.py await the next rollout, which the position must include because it has drawn its prompts."""
        return bool(self._actor.args.save)

    async def after_train(self, rollout_id: int) -> None:
        """Save what is due, and then obey a stop."""
        del batches[rollout_id]
        if self._actor.args.save and not super().save_due(rollout_id):
            await self._save_position(rollout_id)
            for role in reversed(_roles()):
                role._save_for_recovery(rollout_id)
        await super().after_train(rollout_id)
        listener.allow(ROLLOUT)
        for pool in (servers, self._actor.pool) if rollout_id + 1 < self._actor.args.num_rollout else ():
            leave_failing_gpus(pool.failing.values())  # Miles would restart a cell or a server there without an end.

    async def _save_position(self, rollout_id: int) -> None:
        """Save the dataset position, which a stop in the next generation needs, and delete those that nothing needs."""
        args, executor = self._actor.args, ExecutorHandle.current
        if taken_path(args, rollout_id) or (
            not has_stock_data_source(args) and recovery_save_problem(args, rollout_id)
        ):
            return
        try:
            await watched(executor.release(rollout_id), [])
            await watched(executor.save(rollout_id), [])
        except ray.exceptions.RayTaskError as error:
            if not has_stock_data_source(args):  # Nothing would show that a checkpoint lacks its position.
                raise
            logger.warning("The dataset position of rollout %d was not saved: %s", rollout_id, first_line(error))
        for earlier in [number for number in self._positions if not path_of(args.save, number).exists()]:
            shutil.rmtree(compute_rollout_checkpoint_dir(args.save, rollout_id=earlier), ignore_errors=True)
            self._positions.remove(earlier)
        self._positions.append(rollout_id)

    async def close(self, succeeded: bool) -> None:
        """End the launch. Miles stops its trainer right after this."""
        actor, run = self._actor, self._actor.run
        Handle.is_abandoned = not succeeded
        asyncio.get_running_loop().set_exception_handler(_report_unless_exit)
        try:
            if succeeded:
                await ExecutorHandle.current.repeat_lost_evaluation()
                await super().close(succeeded)
                for role in _roles():
                    role.saver.complete_pending()
                if actor.next_rollout >= actor.args.num_rollout:
                    run.log.append("run_finished", rollouts=actor.args.num_rollout)
            end_before_teardown(None if succeeded else sys.exception())
        finally:
            for role in _roles() if actor.args.use_wandb else ():
                finish_wandb_on_ranks(role.group)


def _report_unless_exit(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """A stopped launch exits from inside the script's task. asyncio would bury its last message under a traceback."""
    if not isinstance(context.get("exception"), SystemExit):
        loop.default_exception_handler(context)
