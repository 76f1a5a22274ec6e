"""What the supervisor knows about a rollout server, and what it needs in order to act on one."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.restarts import RestartBudget
from trainer_hooks.frameworks.servers.pinger import Silence

#: The parts of a server's GPU memory, by SGLang's tags.
type Memory = frozenset[str]
#: A server's GPUs, or None while it has none.
type ServerSlots = Sequence[Slot] | None

#: Seconds within which a server exits after one of its ranks has died.
EXIT_S = 10.0
#: The event kind for a replacement that was stopped before it entered service. Only the ledger records it.
START_FAILED = "start_failed"
ALL_MEMORY: Memory = frozenset({"weights", "kv_cache", "cuda_graph"})


class Probe(NamedTuple):
    """The result of one health check of a server.

    Attributes:
        failure: Why the server is dead, or "" if it is alive, however slow.
        version: Its weight version, or None if that is unknown.
        silent: Whether it has not yet answered the latest ping, which needs no engine step.
        non_finite: Whether it has exited because it computed NaN or infinity.
        stacks: The Python stacks of its ranks, if it has exited because they hung.
        timed_out: Whether the failure was detected only by a timeout.
    """

    failure: str = ""
    version: str | None = None
    silent: bool = False
    non_finite: bool = False
    stacks: str = ""
    timed_out: bool = False


class ServerProcess(Protocol):
    """The supervisor's handle on one incarnation of a server. No method blocks, and errors arrive through the futures."""

    @property
    def url(self) -> str:
        """The address that the router needs, or "" if it is not known yet or the server takes no requests."""

    def probe(self, with_version: bool) -> Future[Probe]:
        """Start a health check, which reads the weight version too if `with_version`. The future has its own timeout."""

    def can_copy_from(self, source: ServerProcess) -> bool:
        """Return whether this server supports copying its weights from the server `source`."""

    def copy_from(self, source: ServerProcess) -> Future[None]:
        """Start copying the weights from the running server `source` into this one."""

    def change_memory(self, held: Memory, wanted: Memory) -> Future[None]:
        """Release or allocate GPU memory, so that the server goes from holding `held` to `wanted`.

        It may lose its weights.
        """

    def join(self) -> None:
        """Add the server to the framework's list of servers, so that it gets weight updates."""

    def stop(self) -> Future[None]:
        """Remove the server from the framework's list at once, and kill it. The future completes when it has been killed."""


class ServerLauncher(Protocol):
    """Finds and starts the server processes of one model. No method blocks."""

    def find(self, number: int) -> ServerProcess | None:
        """Return the server that the framework itself has started in this position, if there is one."""

    def start(self, number: int, slots: Sequence[Slot]) -> tuple[ServerProcess, Future[None]]:
        """Start a server on `slots`, without registering it with a router, at an address that no earlier server had."""


class ServerState(enum.Enum):
    """The lifecycle state of a rollout server. Only a server that is `SERVING` is registered with the router."""

    DOWN = "down"
    STARTING = "starting"
    #: The server runs with the initial weights, and is not in the framework's list of servers.
    WAITING = "waiting for weights"
    #: The server is getting its first weights from the trainer, in the weight update that is under way.
    UPDATING = "getting its first weights"
    SERVING = "serving"


class ServerEvent(NamedTuple):
    """A change in a server's life, for the event log.

    `kind` is "cell_dead", "cell_restarted" or "cell_given_up", as in the event log, or `START_FAILED`.
    """

    kind: str
    number: int
    incarnation: int
    cause: str = ""
    stacks: str = ""


@dataclass
class PendingStep:
    """An operation on a server that is under way, such as a start or a weight copy.

    When it ends, `finish` is called with the cause of its failure, or with "". If it is still running at `deadline`,
    the server is stopped with the cause `timeout`.
    """

    future: Future[None]
    deadline: float
    timeout: str
    finish: Callable[[str], None]
    copies: bool = False


@dataclass(eq=False)
class SupervisedServer:
    """The supervisor's record of one entry in the framework's list of servers, across that server's restarts.

    Attributes:
        colocated: Whether it hands its GPU memory to a trainer between rollouts.
        place: The GPUs on which it should run.
        started_on: The GPUs on which `process` runs.
        memory: The parts of its GPU memory that it holds while it is `WAITING`.
        probe_epoch: The supervisor's epoch when `probe` began.
        version_at: When its weight version is read next.
        start_at: When its next start is due, or when the current one began.
        restarts: Its restart budget. Serving from one weight update to the next counts as useful work.
        give_ups: How often it ran out of restarts since it last entered service. Unlike `restarts`, this count is kept
            when it moves to other GPUs.
    """

    number: int
    colocated: bool
    process: ServerProcess | None = None
    state: ServerState = ServerState.DOWN
    incarnation: int = 0
    place: ServerSlots = None
    started_on: ServerSlots = None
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
        """Whether the server is in the framework's list of servers, and so gets weight updates."""
        return self.state in (ServerState.UPDATING, ServerState.SERVING)
