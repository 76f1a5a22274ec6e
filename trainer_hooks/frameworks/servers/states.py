"""What the supervisor knows about a rollout server, and what it needs in order to act on one."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.cells.supervision.restarts import RestartBudget

#: The parts of a server's GPU memory, by SGLang's tags.
type Memory = frozenset[str]
#: A server's GPUs, or None while it has none.
type Place = Sequence[Slot] | None

#: Seconds within which a server exits after one of its ranks has died.
EXIT_S = 10.0
#: The default of --rollout-silence-timeout.
SILENCE_S = 120.0
#: A server is observed at least this often, unless the observer itself pauses.
_OBSERVED_S = 5.0
#: The event of a replacement that was stopped before it had joined. Only the ledger records it.
START_FAILED = "start_failed"
ALL_MEMORY: Memory = frozenset({"weights", "kv_cache", "cuda_graph"})


class Probe(NamedTuple):
    """One observation.

    Attributes:
        failure: Why the server is dead, or "" if it is alive, however slow.
        version: Its weight version, or None if that is unknown.
        silent: Whether it has yet to answer a request that needs no engine step.
        non_finite: Whether it has exited because it computed NaN or infinity.
        stacks: Those of its ranks, if it has exited because they hung.
        timed_out: Whether the failure showed only when a limit ran out.
    """

    failure: str = ""
    version: str | None = None
    silent: bool = False
    non_finite: bool = False
    stacks: str = ""
    timed_out: bool = False


@dataclass
class Silence:
    """How long a server has owed a reply without a break."""

    _owed: Stopwatch | None = None

    def check(self, owes_reply: bool, now: float, limit_s: float) -> str:
        """Take an observation, and return why the server must be stopped, or ""."""
        if not owes_reply:
            self._owed = None
            return ""
        if self._owed is None:
            self._owed = Stopwatch(_OBSERVED_S)
            self._owed.restart(now)
        if self._owed.read(now) < limit_s:
            return ""
        return f"it has answered no request for {limit_s:g} s (--rollout-silence-timeout)"


class ServerProcess(Protocol):
    """One incarnation of a server. No method blocks, and a future fails with the reason."""

    @property
    def url(self) -> str:
        """The address that the router needs, or "" if it is not known yet or the server takes no requests."""

    def probe(self, with_version: bool) -> Future[Probe]:
        """Look at the server. The future ends within a timeout of its own."""

    def can_copy_from(self, source: ServerProcess) -> bool:
        """Return whether `copy_from` is worth a try."""

    def copy_from(self, source: ServerProcess) -> Future[None]:
        """Copy the weights of a running server."""

    def change_memory(self, held: Memory, wanted: Memory) -> Future[None]:
        """Release or occupy GPU memory. The weights may be lost."""

    def join(self) -> None:
        """Enter the framework's list of servers, to which weight updates go."""

    def stop(self) -> Future[None]:
        """Leave that list at once. The future ends when the processes are killed."""


class ServerLauncher(Protocol):
    """The source of one model's server processes. No method blocks."""

    def find(self, number: int) -> ServerProcess | None:
        """Return the server that the framework itself has started in this position, if there is one."""

    def start(self, number: int, slots: Sequence[Slot]) -> tuple[ServerProcess, Future[None]]:
        """Start a server that no router knows, at an address that no earlier server had."""


class ServerState(enum.Enum):
    """Only a server that is `SERVING` is given to the router."""

    DOWN = "down"
    STARTING = "starting"
    #: It runs with the initial weights, and the framework does not know it.
    WAITING = "waiting for weights"
    #: It is part of the weight update that is under way, and had no weights before.
    UPDATING = "getting its first weights"
    SERVING = "serving"


class ServerEvent(NamedTuple):
    """`kind` is "cell_dead", "cell_restarted" or "cell_given_up", as in the event log, or `START_FAILED`."""

    kind: str
    number: int
    incarnation: int
    cause: str = ""
    stacks: str = ""


@dataclass
class PendingStep:
    """An operation that is under way. `finish` gets the cause of its failure, or ""."""

    future: Future[None]
    deadline: float
    timeout: str
    finish: Callable[[str], None]
    copies: bool = False


@dataclass(eq=False)
class SupervisedServer:
    """One position in the framework's list of servers.

    Attributes:
        colocated: Whether it hands its GPU memory to a trainer between rollouts.
        place: Where it should run.
        started_on: Where `process` runs.
        memory: What it holds while it is `WAITING`.
        probe_epoch: The supervisor's epoch when `probe` began.
        version_at: When its weight version is read next.
        start_at: When its next start is due, or when the current one began.
        restarts: Its failures. To serve from one weight update to the next counts as useful work.
        give_ups: How often it was given up since it last joined. Unlike `restarts`, this follows it to other GPUs.
    """

    number: int
    colocated: bool
    process: ServerProcess | None = None
    state: ServerState = ServerState.DOWN
    incarnation: int = 0
    place: Place = None
    started_on: Place = None
    memory: Memory = ALL_MEMORY
    step: PendingStep | None = None
    probe: Future[Probe] | None = None
    probe_epoch: int = -1
    probed_epoch: int = -1
    probe_at: float = -math.inf
    version_at: float = -math.inf
    copy_at: float = -math.inf
    start_at: float = -math.inf
    restarts: RestartBudget = field(default_factory=RestartBudget)
    given_up: bool = False
    silence: Silence = field(default_factory=Silence)
    give_ups: int = 0

    @property
    def joined(self) -> bool:
        """Whether it is in the framework's list of servers."""
        return self.state in (ServerState.UPDATING, ServerState.SERVING)
