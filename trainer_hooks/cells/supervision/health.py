"""Failure detection for cells: timeouts, causes of death, and the checks of heartbeats and progress.

One signal decides in each phase whether a cell is alive: the growth of its files during a save (`save_watch.py`), its
progress counter during other work, and otherwise its heartbeats. No timeout ends work that is making progress.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import Any

from megatron_rollout.patches import require
from megatron_rollout.runtime.ray_utils import local_pids, process_stat, ray
from megatron_rollout.runtime.stacks import COMPILE_S
from trainer_hooks.cells.supervision.diagnosis import Cause, Diagnosis
from trainer_hooks.cells.supervision.exits import VANISHED, describe_exit, how_it_ended
from trainer_hooks.cells.supervision.hardware import live_nodes
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout, without_pause

#: The timeout in seconds for fetching a finished heartbeat.
_BEAT_S = 1.0
#: Seconds that Ray gets to report why a process has exited.
_CAUSE_S = 0.2
#: (host name, process id)
Identity = tuple[str, int]


@dataclass(frozen=True)
class CellTimeouts:
    """Timeouts in seconds. A process that exits is detected at once, without any of them.

    Attributes:
        start_s: Starting a process and building its model.
        heartbeat_s: The interval between heartbeats.
        heartbeat_misses: Consecutive missed heartbeats after which a cell is declared dead.
        progress_s: How long a working cell's progress counter may stand still.
        configure_s: Forming a cross-cell process group, including the wait for late members.
        collective_s: One bucket of a cross-cell all-reduce that all cells have entered.
        attempt_s: A rank's own waits within a step. The driver detects hangs, so this only has to be longer than any
            step.
        heal_s: Transferring a cell's whole state.
        transfer_stall_s: The longest silence of the peer during that transfer.
        refit_s: Refitting the rollout cells of one trainer cell.
        checkpoint_s: Loading or snapshotting the whole state, and other calls that count no progress.
        kill_s: From SIGKILL until the process is gone.
        last_cell_s: How long a cell may be silent or stalled when no responsive cell could take over its state.
        save_stall_s: How long a save may write nothing before its cell is killed.
        outage_s: How long the run waits for a storage or network outage to end, and for a step in which no cell makes
            progress. It is at most `attempt_s`.
        progress_margin_s: The margin of the adaptive timeouts below `progress_s`. Infinity turns them off.
        save_margin_s: The same for `save_stall_s`.
        recovery_s: How long a step or a weight update may keep failing before the run restarts. See `RecoveryDeadline`.
        has_async_saves: Whether a save returns before it is written, so that its duration says nothing about the write.
    """

    start_s: float = 300.0
    heartbeat_s: float = 0.5
    heartbeat_misses: int = 3
    progress_s: float = 120.0
    configure_s: float = 30.0
    collective_s: float = 60.0
    attempt_s: float = 7 * 24 * 3600.0
    heal_s: float = 600.0
    transfer_stall_s: float = 20.0
    refit_s: float = 120.0
    checkpoint_s: float = 600.0
    kill_s: float = 20.0
    last_cell_s: float = 600.0
    save_stall_s: float = 600.0
    outage_s: float = 14400.0
    progress_margin_s: float = math.inf
    save_margin_s: float = math.inf
    recovery_s: float = 1800.0
    has_async_saves: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "outage_s", min(self.outage_s, self.attempt_s))

    @property
    def detection_s(self) -> float:
        """Longest time until a silent process is declared dead."""
        return self.heartbeat_s * (self.heartbeat_misses + 1)


class Phase(StrEnum):
    """The kind of work that a rank is doing, which selects its hang timeout. Other phase names get `progress_s`."""

    START = "start"
    TRAIN = "train"
    COMPILE = "compile"  # If one rank compiles a kernel, its whole cell is in this phase.
    OFFLOAD = "offload"  # It moves its model between the GPU and the host, or frees memory.
    REFIT = "refit"  # It sends its weights to servers.
    HEAL = "heal"
    PROBE = "probe"  # It tests its link to another cell with a small all-reduce.
    CROSS_CELL = "cross-cell"  # It waits in a cross-cell operation.
    CHECKPOINT = "checkpoint"  # It loads or snapshots its whole state.
    SAVE = "save"


def limits_by_phase(timeouts: CellTimeouts) -> dict[str, AdaptiveTimeout]:
    """Return new timeouts for how long a cell may make no progress in each phase. An infinite margin makes one fixed."""
    progress_s = timeouts.progress_s
    margin_s = timeouts.progress_margin_s
    return {
        Phase.START: AdaptiveTimeout(math.inf, timeouts.start_s),
        Phase.TRAIN: AdaptiveTimeout(margin_s, progress_s),
        Phase.COMPILE: AdaptiveTimeout(math.inf, max(COMPILE_S, progress_s)),
        Phase.OFFLOAD: AdaptiveTimeout(margin_s, progress_s),
        # The update's own timeout comes first, because it gives a better error.
        Phase.REFIT: AdaptiveTimeout(margin_s, timeouts.refit_s + progress_s),
        Phase.HEAL: AdaptiveTimeout(margin_s, progress_s),
        Phase.CHECKPOINT: AdaptiveTimeout(math.inf, timeouts.checkpoint_s),
        Phase.SAVE: AdaptiveTimeout(timeouts.save_margin_s, timeouts.save_stall_s),
    }


class DeathKind(Enum):
    """How a cell's death was detected. The event log stores the value as `cause`.

    docs/troubleshooting.md#why-a-cell-or-server-died explains each kind.
    """

    EXIT = "exit"
    OUT_OF_MEMORY = "out_of_memory"
    EXCEPTION = "exception"
    NO_HEARTBEAT = "no_heartbeat"
    HANG = "hang"
    NEVER_STARTED = "never_started"
    NODE_LOST = "node_lost"
    STALLED_SAVE = "stalled_save"
    FAILED_HEAL = "failed_heal"
    FAILED_COMMIT = "failed_commit"
    DIVERGED = "diverged"
    NON_FINITE = "non_finite_gradients"
    CUT_OFF = "cut_off"


@dataclass(frozen=True)
class DeathCause:
    """The kind of a cell's death, with details for the operator.

    Attributes:
        rank: The rank whose error points to its own GPU, if any.
        seen_in: The rank that was first seen to fail, if known. Another rank may have caused its failure.
    """

    kind: DeathKind
    detail: str = ""
    diagnosis: Diagnosis = Diagnosis()  # noqa: RUF009
    rank: int | None = None
    seen_in: int | None = None

    @property
    def may_be_gpu(self) -> bool:
        """Whether the cell's GPUs may have caused this death, so that moving to other GPUs could help."""
        unrelated = DeathKind.OUT_OF_MEMORY, DeathKind.NODE_LOST, DeathKind.STALLED_SAVE
        return self.diagnosis.may_be_gpu and self.diagnosis.cause.may_be_node and self.kind not in unrelated

    @property
    def has_stalled(self) -> bool:
        """Whether the cell died by hanging, so that its processes still exist and their stacks may show why."""
        return self.kind in (DeathKind.HANG, DeathKind.NO_HEARTBEAT, DeathKind.STALLED_SAVE)

    def __str__(self) -> str:
        kind = self.kind.value.replace("_", " ")
        return f"{kind}: {self.detail}" if self.detail else kind


class Hung(TimeoutError):
    """Processes did not finish within their timeout. `stacks` holds their Python stacks at that time."""

    def __init__(self, message: str, stacks: str = "") -> None:
        super().__init__(message)
        self.stacks = stacks


def death_of(error: BaseException) -> DeathCause | None:
    """Return the cause of death that `error` indicates, or None if it does not show a death. A timeout is a hang."""
    text = first_line(error)
    if isinstance(error, TimeoutError):
        return DeathCause(DeathKind.HANG, text)
    if isinstance(error, ray.exceptions.RayTaskError):  # The process passes on an error, maybe another actor's death.
        return None
    exited = isinstance(error, ray.exceptions.RayActorError) and not is_interrupted(error)
    why = str(error).lower() if exited else ""
    if exited and describe_exit(str(error)):  # `FleetGpus.locate` names the process.
        text = f"it {how_it_ended(str(error))}"
    # Only Ray's memory monitor uses this phrase. Other messages merely list OOM as a possible cause.
    if isinstance(error, ray.exceptions.OutOfMemoryError) or "running low on memory" in why:
        return DeathCause(DeathKind.OUT_OF_MEMORY, text)
    if isinstance(error, ray.exceptions.NodeDiedError) or (exited and _was_on_lost_node(error)):
        return DeathCause(DeathKind.NODE_LOST, text, Diagnosis(cause=Cause.LOST_NODE))
    return DeathCause(DeathKind.EXIT, text) if exited else None


def is_interrupted(answer: object) -> bool:
    """Return whether a Ray call's result is a lost connection. The actor may be alive, and the call may have run."""
    passed_on = isinstance(answer, ray.exceptions.RayTaskError)
    return isinstance(answer, ray.exceptions.ActorUnavailableError) and not passed_on


def is_link_error(answer: object) -> bool:
    """Return whether this is a `GroupError`, without importing that class and torch with it."""
    return any(kind.__name__ == "GroupError" for kind in type(answer).__mro__)


def _was_on_lost_node(error: BaseException) -> bool:
    if not (actor := getattr(error, "actor_id", None)) or not ray.is_initialized():
        return False
    return node_of_actor(actor) not in live_nodes()


def node_of_actor(actor_id: str) -> str:
    """Return the ID of the node on which an actor runs or has run, or "" if Ray does not know it."""
    actors = require("ray._private.state", "actors", reason="Only Ray's tables tell on which node an actor has failed.")
    return str(dict(actors(actor_id)).get("Address", {}).get("NodeID", ""))


def first_line(error: BaseException) -> str:
    """Format an error as one line, without the traceback that Ray wraps around remote errors."""
    error = getattr(error, "cause", None) or error
    lines = str(error).strip().splitlines()
    if "Last error:" in lines[1:-1]:  # NCCL names the cause only there.
        lines[0] += f" ({lines[lines.index('Last error:') + 1]})"
    elif type(error).__name__ == "ActorDiedError" and (exited := describe_exit(str(error))):
        return exited
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


#: A heartbeat is (progress counter, activity, phase). The counter grows with every micro-batch or bucket.
#: The activity is "idle", "working" or "waiting" for other cells. Some phases have their own timeout.
Beat = tuple[int, str, str]
#: The activity of a cell in which some ranks wait for another cell, and the others probably wait for those.
HELD_UP = "held up"


class Pulse:
    """Decides from a cell's heartbeats whether it is dead.

    It checks liveness, because a stopped process sends no heartbeat, and progress, because a cell that hangs in a
    collective still sends them. A cell that waits for other cells does not have to make progress.

    Attributes:
        still_s: For how long the cell has been working without progress.
        has_moved: Whether the latest heartbeat has reset `still_s`.
        is_saving: Set while the driver watches the cell's checkpoint files instead of its heartbeats, which a writer
            that holds the GIL can block.
    """

    is_saving = False

    def __init__(self, timeouts: CellTimeouts) -> None:
        self._timeouts = timeouts
        self._limits = {phase: limit.longest_s for phase, limit in limits_by_phase(timeouts).items()}
        self._last: Beat = (0, "idle", "")
        self._misses = 0
        self.silent_s = 0.0
        self.still_s = 0.0
        self.has_moved = False

    @property
    def activity(self) -> str:
        """What the cell was doing at its latest heartbeat: "idle", "working", "waiting" or "held up"."""
        _, activity, _ = self._last
        return activity

    @property
    def phase(self) -> str:
        """The kind of work (see `Phase`) that the cell reported in its latest heartbeat."""
        _, _, phase = self._last
        return phase

    def judge(
        self, beat: Beat | None, elapsed_s: float, *, last: bool = False, patience_s: float = math.inf
    ) -> DeathCause | None:
        """Process one heartbeat interval, and return why the cell is dead, or None if it is alive.

        Args:
            beat: The heartbeat that arrived since the previous call, if any.
            elapsed_s: Seconds since that call. The driver's own pauses do not count.
            last: No responsive cell could take over from this one, so `last_cell_s` applies.
            patience_s: An adaptive timeout for work without progress, which applies if it is shorter than the phase's.
        """
        elapsed_s = without_pause(elapsed_s, self._timeouts.heartbeat_s)
        self.has_moved = beat is not None and (beat != self._last or beat[1] != "working")
        if self.has_moved:
            self.still_s = 0.0
        # The checkpoint's files show no progress of an offload.
        is_moving_memory = beat is not None and beat[2] == Phase.OFFLOAD
        if self.is_saving and not is_moving_memory:
            self._misses = 0
            self.silent_s = elapsed_s if beat is None else 0.0
            self._last = beat or self._last
            return None
        if beat is None:
            # Cells often pause together. The first one to wake up must not turn the others' pause into a death.
            self._misses += not last
            self.silent_s += elapsed_s
        else:
            self._misses, self.silent_s = 0, 0.0
            self._last = beat
        _, activity, phase = self._last
        if activity == "working" and phase != Phase.SAVE:
            self.still_s += elapsed_s
            limit = min(self._limits.get(phase, self._timeouts.progress_s), patience_s)
            if last:
                limit = max(limit, self._timeouts.last_cell_s)
            if self.still_s > limit:
                return DeathCause(DeathKind.HANG, f"no progress in phase {phase!r} for {limit:.0f} s")
        if self._misses >= self._timeouts.heartbeat_misses:
            return DeathCause(DeathKind.NO_HEARTBEAT, f"{self._misses} heartbeats in a row were missed")
        if last and self.silent_s > max(self._timeouts.last_cell_s, self._timeouts.detection_s):
            return DeathCause(DeathKind.NO_HEARTBEAT, f"it sent no heartbeat for {self.silent_s:.0f} s")
        return None


class Heartbeat:
    """Polls the ranks of a started cell in turn, so that the cost per interval does not depend on the cell's size.

    Attributes:
        pulse: Decides from the heartbeats whether the cell is dead, using the adaptive timeout `patience_s`.
        round_s: The time in which each rank is polled once, and so the resolution of all measured durations.
        moved_at: When the progress counter of a rank has last changed.
    """

    def __init__(self, actors: Sequence[Any], identities: Sequence[Identity], timeouts: CellTimeouts) -> None:
        self.patience_s = math.inf
        self.round_s = len(actors) * timeouts.heartbeat_s
        self._actors = actors
        #: The processes that the driver can watch directly, by rank.
        self._pids = {
            rank: identity[1]
            for rank, identity in enumerate(identities)
            if local_pids([identity]) and process_stat(identity[1])
        }
        self.pulse = Pulse(timeouts)
        self._beats: list[Beat] = [(0, "idle", "")] * len(actors)
        self._turn = 0
        self._asked = actors[0].beat.remote()
        self._checked = self.moved_at = time.monotonic()

    @property
    def responsive(self) -> bool:
        """Whether the cell answered the latest heartbeat."""
        return not self.pulse.silent_s

    @property
    def beat(self) -> Beat | None:
        """The cell's latest heartbeat, combined over its ranks, or None if it has missed the latest one."""
        return _of_cell(self._beats) if self.responsive else None

    def check(self, *, last: bool = False) -> DeathCause | None:
        """Read one rank's heartbeat and request the next. Return why the cell is dead, or None.

        Call this every `heartbeat_s`. See `Pulse.judge` for `last`.
        """
        gone = [rank for rank, pid in self._pids.items() if process_stat(pid) is None]
        if gone:  # Ask Ray for the cause, which may be its memory monitor.
            self._turn = gone[0]
            self._asked = self._actors[self._turn].beat.remote()
        done, _ = ray.wait([self._asked], timeout=_CAUSE_S if gone else 0)
        try:
            beat: Beat | None = ray.get(done[0], timeout=_BEAT_S) if done else None
        except ray.exceptions.GetTimeoutError:
            beat = None
        except ray.exceptions.ActorUnavailableError:  # A broken connection counts as a missed heartbeat.
            beat, self._asked = None, self._actors[self._turn].beat.remote()
        except Exception as error:  # The cell can no longer be monitored.
            return replace(death_of(error) or DeathCause(DeathKind.EXCEPTION, first_line(error)), seen_in=self._turn)
        if gone:
            return DeathCause(DeathKind.EXIT, f"it {VANISHED}", seen_in=self._turn)
        elapsed_s, self._checked = time.monotonic() - self._checked, time.monotonic()
        if beat is not None:
            if beat[0] != self._beats[self._turn][0]:
                self.moved_at = self._checked
            self._beats[self._turn] = beat
            self._turn = (self._turn + 1) % len(self._actors)
            self._asked = self._actors[self._turn].beat.remote()
            beat = _of_cell(self._beats)
        cause = self.pulse.judge(beat, elapsed_s, last=last, patience_s=self.patience_s)
        return replace(cause, seen_in=self._turn) if cause is not None and beat is None else cause


def _of_cell(beats: Sequence[Beat]) -> Beat:
    """Combine the ranks' heartbeats. A cell is working, or has made progress, if any of its ranks has.

    A rank that is blocked in a collective of its own cell appears to be working. So while any rank waits for another
    cell, the cell counts as "held up" and not as working. This hides no hang, because the ranks of a cell that hangs
    are never ahead of their peers in other cells.
    """
    counters, activities, phases = zip(*beats, strict=True)
    if "working" not in activities:
        return sum(counters), "waiting" if "waiting" in activities else "idle", phases[0]
    activity = HELD_UP if Phase.CROSS_CELL in phases else "working"
    phase = Phase.COMPILE.value if Phase.COMPILE in phases else phases[activities.index("working")]
    if phase == Phase.SAVE and Phase.OFFLOAD in phases:  # The ranks that save wait for the one that onloads.
        phase = Phase.OFFLOAD.value
    return sum(counters), activity, phase
