"""One role's trainer as the driver follows it: Miles' own cells take the steps, and the shared code saves and logs them."""

from __future__ import annotations

import atexit
import contextlib
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import ray
from miles.ray.specs.train import compute_trainer_pool_id
from miles.utils.misc import split_evenly

from trainer_hooks.cells.member_calls import last_result
from trainer_hooks.cells.quorum import NoLiveCells, Step
from trainer_hooks.cells.supervision.calls import Call, outcome
from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, first_line
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.cells.supervision.save_watch import SaveWatch
from trainer_hooks.frameworks.driver.live_groups import live_groups
from trainer_hooks.frameworks.driver.run import run_of
from trainer_hooks.frameworks.driver.scheduled_saves import ROLLOUT, ScheduledSaves
from trainer_hooks.frameworks.driver.skipping import Omissions, zero_share
from trainer_hooks.frameworks.driver.step_advice import measure_gpus
from trainer_hooks.frameworks.driver.step_feedback import StepFeedback
from trainer_hooks.frameworks.miles.debug_log import SaverWithDebugLog
from trainer_hooks.frameworks.miles.engines import log_updates, stop_colocated_servers
from trainer_hooks.frameworks.miles.progress import progress_mark
from trainer_hooks.frameworks.miles.store import stored_batches
from trainer_hooks.frameworks.miles.workers import POLL_S, Handle, Pool, checks, watched
from trainer_hooks.frameworks.options.timeouts import cell_timeouts
from trainer_hooks.frameworks.seam.settings import training_roles
from trainer_hooks.frameworks.servers.losses import UpdateKeepsFailing
from trainer_hooks.stop.listener import listener

#: The fields of the event `accepted` of each rollout that is generated and not yet trained.
batches: dict[int, dict[str, object]] = {}
#: How long the ranks of a replacement cell get to say whether they have been healed.
_ANSWER_S = 0.5


class Role(ScheduledSaves):
    """A `RoleTrainer` and `SavingCells` whose steps Miles' own trainer takes."""

    saver_class = SaverWithDebugLog

    def __init__(self, args: Namespace, role: str, trainer_id: str) -> None:
        self.args, self.role = args, role
        self.timeouts = cell_timeouts(args)
        self.run = run_of(args.output_dir, args.num_trainer_cells, False, (), votes=False)
        self.log, self.arbiter, self.version = self.run.log, self.run.arbiter, self.run.history.version
        self.pool = Pool(name=compute_trainer_pool_id(trainer_id), side="trainer", role=role)
        self.trained: int | None = None
        self.next_rollout = 0
        self.is_within_rollout = False
        self._open_calls = 0
        self._save_watch = SaveWatch(self, self.timeouts)
        self._omissions = Omissions(args, role, list)
        self._feedback = StepFeedback(args, self._omissions, lambda: measure_gpus(self))
        self.log.listeners.append(self._feedback.gain.see)

    def begin(self, first_rollout: int) -> None:
        """Join the run, once Miles' cells have loaded their checkpoint."""
        run = self.run
        self.pool.look()
        for cell in self.pool.cells.values():
            self.pool.set_ready(cell)
        checks[self.role] = self.check
        for cell in self.live:  # Without this event, the dashboard would show it as starting for good.
            self.pool.note("heal", cell, source=None, version=self.version)
        live_groups[self.role] = self
        self._create_saver(self)
        if self._start_at(first_rollout):
            atexit.register(run.close)
            atexit.register(run.pruner.finish)

    @property
    def live(self) -> list[Cell]:
        """The cells that have the run's state."""
        return self.pool.ready

    def check(self, error: BaseException | None = None) -> None:
        """Log the deaths and heals of Miles' cells. Raise NoLiveCells if none has the state."""
        if error:
            self.pool.look(probes=True, cause=_death_by(error))
        else:  # Without the last cell, an open call fails.
            self.pool.look(awaits_cause=self._open_calls > 0 and len(self.live) == 1)
        self._admit_healed_cells()
        if not self.live:
            raise self._loss()

    def _loss(self) -> NoLiveCells:
        cause = self.pool.last_death
        return NoLiveCells(f"no {self.role} cell holds the run's state any more ({cause})", cause.diagnosis)

    def _admit_healed_cells(self) -> None:
        for cell in [cell for cell in self.pool.cells.values() if cell.state is State.EMPTY]:
            calls = [actor.has_state.remote() for actor in cell.actors]
            _, unanswered = ray.wait(calls, num_returns=len(calls), timeout=_ANSWER_S)
            if not unanswered and all(outcome(call) is True for call in calls):
                source = next((other.index for other in self.live), None)
                self.pool.note("heal", cell, source=source, version=self.version)
                self.pool.set_ready(cell)

    async def call[T](self, call: Awaitable[T], limit_s: float) -> T:
        """Await a call to Miles' controller, and kill the cells if none makes progress for `limit_s` seconds."""
        silent, last_mark = Stopwatch(POLL_S), progress_mark(self.role)

        def kill_if_hung() -> None:
            nonlocal last_mark
            if (mark := progress_mark(self.role)) != last_mark:
                last_mark = mark
                silent.restart()
            elif (seconds := silent.read()) > limit_s:
                for cell in self.live:
                    self.pool.kill(cell, DeathCause(DeathKind.HANG, f"no progress for {seconds:.0f} s"))
                self.check()

        self._open_calls += 1
        try:
            return await watched(call, [self.role], kill_if_hung)
        finally:
            self._open_calls -= 1

    async def train(self, rollout_id: int, call: Callable[[], Awaitable[object]]) -> object:
        """Let Miles train a rollout, which the log shows as one step."""
        listener.defer(ROLLOUT)
        with self.run.timed("train"):
            self.run.begin(rollout_id)
            self._finalize_save(rollout_id)
            steps = [range(len(stored_batches[rollout_id]["tokens"]))]
            batch = self._omissions.mark(rollout_id, stored_batches[rollout_id], steps, self.timeouts.progress_s)
            if self.role == "critic" or not self.args.use_critic:  # The critic trains first.
                roles = list(training_roles(self.args, rollout_id))
                means = batches[rollout_id] | {"zero_advantage_share": zero_share(self.args, batch)}
                self.log.append("accepted", rollout_id=rollout_id, roles=roles, **means)
            before = self._trained_samples()
            attempt = self.arbiter.begin(Step(self.role, rollout_id, 0), 0, [cell.index for cell in self.live])
            self.is_within_rollout = True
            result = await self.call(call(), self.timeouts.progress_s)
            self._check_one_step(before)
            self.arbiter.decide(attempt, {})
            self.log.append("committed", **attempt.to_dict(), samples=batches[rollout_id]["samples"])
            self.trained, self.next_rollout, self.is_within_rollout = rollout_id, rollout_id + 1, False
            tracker, feedback = self.run.tracker, self._feedback
            tracker.report(self, rollout_id, lambda: feedback.lean_metrics(batch, steps, tracker.step_times()))
            if self.role == "actor":
                feedback.comment(batch, tracker.step_times(), is_last=self.next_rollout == self.args.num_rollout)
        return result

    def _trained_samples(self) -> set[int]:
        """Return the schedule's position in each of several cells, after taking in those that Miles has healed."""
        if self.args.num_trainer_cells == 1:
            return set()
        self.pool.look()
        self._admit_healed_cells()
        results, _ = self.by_cell(self.live, lambda _, actor: actor.trained_samples.remote(), self.timeouts.progress_s)
        return {of_ranks[0] for of_ranks in results.values()}

    def _check_one_step(self, before: set[int]) -> None:
        """Raise NoLiveCells if a cell has stepped twice. Miles repeats a rollout on all cells if one has discarded it."""
        after = self._trained_samples()
        if before and after and after != {min(before) + self.args.global_batch_size}:
            raise NoLiveCells(f"Miles' cells have gone from {sorted(before)} to {sorted(after)} samples in one step")

    async def update_weights(self, engines: Any, call: Awaitable[Any]) -> object:
        """Let Miles send the weights to the servers that `engines` names."""
        senders, names, began = self.live, engines.engine_cell_ids, time.monotonic()
        with self.run.timed("update"):
            try:
                result = await self.call(call, max(self.timeouts.checkpoint_s, self.timeouts.progress_s))
            except ray.exceptions.RayTaskError as error:
                raise UpdateKeepsFailing(f"a weight update has failed ({first_line(error)})") from error
            self.version += 1
            parts = split_evenly(len(names), len(senders) if "weight_update" in (self.args.ft_components or ()) else 1)
            for sender, part in zip(senders, parts, strict=False):
                log_updates(self.version, sender, names[part], result.failed_cell_ids, seconds=time.monotonic() - began)
        return result

    def by_cell(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> tuple[dict[int, list[Any]], list[Cell]]:
        """Return the results by rank of the cells that answer, and the other cells, which are killed."""
        calls = {cell: [call(cell, actor) for actor in cell.actors] for cell in cells}
        results = {
            cell.index: got for cell in cells if (got := self._results(cell, calls[cell], timeout_s)) is not None
        }
        return results, [cell for cell in cells if cell.index not in results]

    def _results(self, cell: Cell, calls: Sequence[ray.ObjectRef], timeout_s: float) -> list[Any] | None:
        try:
            return list(ray.get(list(calls), timeout=timeout_s))
        except ray.exceptions.GetTimeoutError:
            self.pool.kill(cell, DeathCause(DeathKind.HANG, f"no answer for {timeout_s:.0f} s"))
        except ray.exceptions.RayError as error:
            self.pool.kill(cell, _death_by(error))
        return None

    def save_on_one(
        self,
        begin: Callable[[Cell], Sequence[Any]],
        directories: Sequence[str],
        *,
        prefer: Cell | None = None,
        settle: Call = last_result,
    ) -> tuple[Cell, list[Any]]:
        """Let one live cell write to `directories`, or the next if it dies. Return (cell, results by rank)."""
        try:
            return self._save_watch.on_one(begin, directories, prefer, settle)
        except NoLiveCells:
            raise self._loss() from None

    def irreplaceable(self) -> Sequence[Cell]:
        return self.live if len(self.live) == 1 else ()

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> dict[int, list[Any]]:
        return self.by_cell(cells, call, timeout_s)[0]

    def mark_dead(self, cell: Cell, cause: DeathCause) -> None:
        self.pool.kill(cell, cause)

    def died(self, cell: Cell) -> bool:
        """Kill a cell whose connection has broken in a save, because no heartbeat would tell whether it comes back."""
        self.pool.kill(cell, DeathCause(DeathKind.EXIT, "its connection has broken in a save"))
        return True

    def offload(self) -> object:
        return self.by_cell(self.live, lambda _, actor: actor.sleep.remote(), self.timeouts.checkpoint_s)

    def take_gpus_from_servers(self) -> None:
        stop_colocated_servers(self.args)

    def failing_gpus(self) -> list[Sequence[Slot]]:
        """Return the GPUs on which Miles would restart a cell without an end."""
        return list(self.pool.failing.values())

    def exclude_unreachable(self) -> bool:
        return False

    def close(self) -> None:
        checks.clear()


def _death_by(error: BaseException) -> DeathCause:
    kind = DeathKind.EXCEPTION if isinstance(error, ray.exceptions.RayTaskError) else DeathKind.EXIT
    return DeathCause(kind, first_line(error).removeprefix("NonRetryableError: "), diagnose(error))


class SavingHandle[R: ScheduledSaves]:
    """The saves that Miles' script asks of a role's trainer."""

    role: R

    async def save_model(self, rollout_id: int, force_sync: bool = False, save_subdir: None = None) -> None:
        miles_prunes = self.role.args.keep_recent_checkpoints is not None
        self.role.save_model(rollout_id, force_sync or miles_prunes)
        if miles_prunes:  # It must not count the recovery checkpoints that this one replaces.
            self.role.run.pruner.finish()

    async def finalize_save(self, wait: bool) -> None:
        self.role.saver.complete_pending()


class TrainerHandle(SavingHandle[Role], Handle):
    """The driver's handle on the controller of one role."""

    def __init__(self, handle: Any, args: Namespace, role: str, trainer_id: str) -> None:
        super().__init__(handle)
        self.role = Role(args, role, trainer_id)

    async def init(self, request: Any) -> Any:
        role = self.role
        role.args.num_rollout = request.num_rollout  # It may follow from --num-epoch.
        role.pool.look()
        starts = await watched(self.handle.init(request))
        role.begin(starts[0])
        return starts

    async def train(self, rollout_id: int, *arguments: object, **options: object) -> object:
        return await self.role.train(rollout_id, lambda: self.handle.train(rollout_id, *arguments, **options))

    async def update_weights(self, info: Any, **options: object) -> object:
        return await self.role.update_weights(info, self.handle.update_weights(info=info, **options))

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.handle, name)

        async def call() -> object:
            with self.role.run.timed("offload") if name != "clear_memory" else contextlib.nullcontext():
                return await self.role.call(method(), self.role.timeouts.checkpoint_s)

        return call if name in ("onload", "offload", "offload_grad_buffer", "clear_memory") else method
