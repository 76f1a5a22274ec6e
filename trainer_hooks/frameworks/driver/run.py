"""The state that all train groups of a slime or Miles driver share."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar

from ray.actor import ActorHandle

from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.cells.supervision.hardware import SlotTable
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.events.ledger import Ledger
from trainer_hooks.events.log import Event, EventLog
from trainer_hooks.frameworks.checkpoints.data_position import recovery_save_problem
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, earlier_logs, readable_events
from trainer_hooks.frameworks.checkpoints.recovery_interval import SaveTimer
from trainer_hooks.frameworks.checkpoints.retention import Pruner
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.checkpoints.role_trainer import RoleTrainer
from trainer_hooks.frameworks.driver.growth import GpuRequest, MoreGpus
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning
from trainer_hooks.frameworks.driver.tracking import RunTracker
from trainer_hooks.frameworks.metrics.phases import timed
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, saving_roles
from trainer_hooks.run_base import RunBase
from trainer_hooks.runs.launch_record import print_record_path
from trainer_hooks.stop.ending import Ending
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)

#: What a stop says that it waits for in each phase.
_WORK = {"train": "training", "save": "save", "offload": "offload", "update": "weight update"}


class Run(RunBase[TrainGroup]):
    """The driver's state for a slime or Miles run: the event log, the train groups, the GPUs and the servers.

    An existing event log is continued.
    """

    #: The run of this process, once it has created a train group.
    current: ClassVar[Run | None] = None

    def __init__(
        self, directory: str, trainer_cells: int, checksums: bool, faults: Sequence[str], votes: bool = True
    ) -> None:
        path = Path(directory) / "events.jsonl"
        log = EventLog(path, outlast_failures=True)
        earlier = earlier_logs(path)
        self.save_timer = SaveTimer()
        counting = self.save_timer.counting_failures
        self.history = LogReplay(counting(log.recovered), ledger=Ledger(counting(readable_events(earlier))))
        self.is_first_launch = self.history.first is None and not earlier
        self.tracker = RunTracker(log)
        started = dict(trainer_cells=trainer_cells, rollout_cells=0, checksums=checksums, generates=False)
        if not votes:
            started["votes"] = False
        resumed = self.history.first is not None
        super().__init__(log, self.history.ledger, faults, resumed=resumed, **started)
        self.pruner = Pruner()
        #: Each role's trainer. `groups` has only those that are our cells.
        self.roles: dict[str, RoleTrainer] = {}
        self.savers: list[RoleSaver] = []
        #: The rollouts after which all roles save synchronously, to make up for a failed background save. The value is
        #: true if the training script had requested the failed checkpoint, so that its substitute must be kept.
        self.makes_up_after: dict[int, bool] = {}
        self._recovery_problems: dict[int, str] = {}
        self.slots: SlotTable | None = None
        self.accepted: set[tuple[int, str]] = set()
        # By role. Cleared while colocated engines or the other role hold the GPU memory that a starting cell needs.
        self.may_start: dict[str, threading.Event] = defaultdict(threading.Event)
        #: Where we supervise the servers ourselves, their `ServerPool`, once they have been sent weights.
        self.pool: Any = None
        #: Held while the trainers work for the training script or send an emergency weight update. The actor and the
        #: critic share this lock, as they share their GPUs.
        self.trainers = threading.RLock()
        self._growth: GpuRequest | None = None
        self._grows_after: int | None = None
        self._retunes_after: dict[int, bool] = {}
        #: Whether the start is over: the cells have their state, and the servers their first weights.
        self.has_begun = False
        #: Whether the log has this launch's `launch_ended` or `run_finished`.
        self.has_ended = False
        #: The phase at whose end a stop has interrupted the script, if any.
        self.stopped_after = ""
        self._has_named_record = False
        log.listeners.append(self._name_record)
        Run.current = self

    def _name_record(self, event: Event) -> None:
        """Lead the user to the plan once the framework's thousands of start-up lines have buried it."""
        if event.kind in ("generation_began", "accepted") and not self._has_named_record:
            self._has_named_record = True
            print_record_path()

    def request_gpus(self, args: Namespace) -> None:
        """If the run has resumed on fewer GPUs than it should have, ask Ray for more."""
        if gpus := Settings(args).gpus_to_grow:
            self._growth = GpuRequest(gpus)

    def skip_recovery_save(self, rollout_id: int) -> None:
        """Keep the other role from saving a recovery checkpoint of this rollout, which would be useless alone."""
        self._recovery_problems[rollout_id] = "the disk is full"

    def allows_recovery_save(self, args: Namespace, rollout_id: int) -> bool:
        """Return whether a recovery checkpoint may be saved after this rollout, and warn the first time that it may not.

        The answer is computed once per rollout, so that all roles get the same one.
        """
        problems = self._recovery_problems
        if rollout_id not in problems:
            has_warned = any(problems.values())
            problems[rollout_id] = recovery_save_problem(args, rollout_id)
            if problems[rollout_id] and not has_warned:
                logger.warning(
                    "The recovery checkpoint of rollout %d is skipped: %s. This warning is not repeated.",
                    rollout_id,
                    problems[rollout_id],
                )
        return not problems[rollout_id]

    def retunes_after(self, args: Namespace, rollout_id: int) -> bool:
        """Return whether --tune-memory needs a restart after this rollout. All roles get the same answer."""
        has_change = bool(MemoryTuning.current and MemoryTuning.current.change)
        return self._retunes_after.setdefault(rollout_id, has_change and rollout_id + 1 < view(args).num_rollout)

    @contextlib.contextmanager
    def saving(self, args: Namespace, role: str, rollout_id: int, *, for_recovery: bool = False) -> Iterator[bool]:
        """Wrap a role's save. Yield True if the run will restart from this checkpoint, so the save must be synchronous.

        The training script saves the actor first. For a recovery checkpoint, each role saves right after its training,
        so the critic is first.

        Raises:
            MoreGpus: All roles have saved, and the run should restart, because the requested GPUs have arrived or
                because the live cells are unreachable and must move.
            PlannedRestart: All roles have saved, and --tune-memory changes the run's options.
        """
        order = list(saving_roles(args, rollout_id))
        if for_recovery:
            order.reverse()
        if role == order[0] and rollout_id + 1 < view(args).num_rollout:
            granted = self._growth is not None and self._growth.granted()
            if granted or any(group.exclude_unreachable() for group in self.roles.values()):
                self._grows_after = rollout_id
        tuning = MemoryTuning.current if self.retunes_after(args, rollout_id) else None
        yield self._grows_after == rollout_id or tuning is not None
        if tuning and all(saver.latest == rollout_id for saver in self.savers):
            raise tuning.restart()
        if self._grows_after == rollout_id and role == order[-1]:
            raise MoreGpus(f"the run can resume on more GPUs after rollout {rollout_id}")

    def roll_back(self, next_rollout: int) -> None:
        """In a resumed run, log that the steps from `next_rollout` on are rolled back and will be trained again."""
        history = self.history
        for saver in self.savers:
            saver.return_to(next_rollout - 1, history.first is None)
        if history.first is None:
            return
        steps = {role: history.last_step(role, next_rollout) for role in (*self.roles, *self.arbiter.committed)}
        checkpoint = f"iter_{next_rollout - 1:07d}" if next_rollout else None
        if checkpoint is not None:  # The framework may save asynchronously. Loading has proved this one complete.
            self.log.append("checkpoint", checkpoint=checkpoint, steps=steps, version=history.version)
        lost = sorted(rollout for rollout in history.accepted if rollout >= next_rollout)
        self.arbiter.restore(checkpoint, steps, history.version, lost)

    @contextlib.contextmanager
    def timed(self, phase: str) -> Iterator[None]:
        """Log the duration of the block, in which the cells work, as a `phase` event. A stop waits for its end."""
        is_done = False
        try:
            with listener.deferred(_WORK[phase]) if self.has_begun else contextlib.nullcontext():
                with timed(phase, lambda fields: self.log.append("phase", **fields)):
                    yield
                is_done = True
        except KeyboardInterrupt:
            self.stopped_after = phase if is_done else ""
            raise

    def end_launch(self, ending: Ending) -> None:
        """Stop supervising the servers and the cells, and log how the launch ends."""
        if self.pool is not None:
            self.pool.finish()
        for group in self.roles.values():
            group.close()
        self.has_ended = True
        self.log.append("launch_ended", **ending.fields())

    def finish_if_complete(self, next_rollout: int, rollouts: int) -> None:
        """Log that the run has finished, if it has trained all its `rollouts` and this launch has no logged end."""
        if next_rollout >= rollouts and not self.has_ended:
            self.has_ended = True
            if MemoryTuning.current:  # The last rollout may have run out of memory, and the user may add more.
                MemoryTuning.current.record(self.log)
            self.log.append("run_finished", rollouts=rollouts)

    def engines(self) -> Sequence[ActorHandle | None]:
        """Return the first actor of each server, or None for one that is out of service."""
        return [server.handle for server in self.pool.engines()] if self.pool else []

    def begin(self, rollout_id: int) -> None:
        """Record that a rollout begins, and arm the faults that are to be injected in it."""
        self.rollout_id = rollout_id
        self.has_begun = True
        self.faults.rollout = rollout_id
        self.faults.arm()

    def _actors_of(self, side: str, cell: int) -> Sequence[ActorHandle]:
        if side == "rollout":
            return [engine for engine in self.engines()[cell : cell + 1] if engine is not None]
        return super()._actors_of(side, cell)

    def _owner(self, side: str) -> Fleet:
        if side == "rollout":
            raise ValueError("the framework's servers cannot be suspended or resumed; only trainer cells can")
        return super()._owner(side)

    def _rollout_status(self) -> dict[str, Any]:
        return self.tracker.rollout_status()


run_of = functools.cache(Run)
