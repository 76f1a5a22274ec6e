"""The supervisor of one model's rollout servers. It has no threads and does no I/O.

Every call of `reconcile` compares what is wanted with what was observed, and takes the next step for each difference:

    DOWN -> STARTING -> WAITING -> (a copy of another server's weights, or UPDATING) -> SERVING

A failure in any state leads to DOWN. No step is assumed to have worked, so a step that was lost is simply repeated.
`service.py` runs this class in slime's rollout manager.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future

from trainer_hooks.cells.supervision.broken_weights import BrokenWeights
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout
from trainer_hooks.cells.supervision.restarts import RestartBudget, RestartPolicy, StartLimit
from trainer_hooks.frameworks.servers.pinger import SILENCE_S, Silence
from trainer_hooks.frameworks.slime.servers.routing import RouterControl, Routing
from trainer_hooks.frameworks.slime.servers.states import (
    ALL_MEMORY,
    START_FAILED,
    Memory,
    PendingStep,
    Probe,
    ServerEvent,
    ServerLauncher,
    ServerProcess,
    ServerSlots,
    ServerState,
    SupervisedServer,
)

logger = logging.getLogger(__name__)

#: The seconds between two probes of a server grow with the number of servers, between these bounds.
_PROBE_MIN_S = 0.25
_PROBE_MAX_S = 2.0
_PROBE_PER_SERVER_S = 0.02
#: Seconds between two readings of a server's weight version.
_VERSION_S = 10.0
#: Timeouts in seconds for killing a server and for copying weights, and the delay after a failed copy.
_STOP_S = 30.0
_COPY_S = 720.0
_COPY_AGAIN_S = 30.0
#: Seconds for which requests wait for the router to list a server that could serve them.
_UNLISTED_S = 150.0
#: The margin in seconds of the adaptive timeout for starting a server.
_START_MARGIN_S = 120.0


def return_limit_s(start_timeout_s: float) -> float:
    """Return how long a lost server may take to serve again, which needs a start and a weight update."""
    return 2.0 * start_timeout_s


class ServerSupervisor:
    """Detects dead rollout servers behind one router, restarts them, and returns them to service. It is not thread-safe.

    Args:
        colocated: For each server, whether it hands its GPU memory to a trainer between rollouts.
        restarts: None leaves restarts and weights to the framework. Dead servers then only leave the router.
        start_timeout_s: How long a server may take to start, and how long all servers may be without GPUs.
        clock: Returns the time in seconds.
        silence_s: How long a server may leave pings unanswered before it is stopped.
        memory_limit: The timeout for a replacement to release or resume its GPU memory. By default, that of a start.

    Attributes:
        version: The weight version of the last complete update, or None before the first.
        rollout_id: The current rollout, by which restarts are counted. The caller keeps it up to date.
        events: Deaths and restarts. The caller reads and clears this list.
        reports_versions: Whether any server has ever reported the expected `version`. Until then, no server is stopped
            for reporting another one.
        has_restarted: Whether a replacement was ever started.
        withholds_routes: While the caller sets this, all servers are removed from the router.
        broken_weights: Why no server can generate with the trainer's weights, or "". If it is set, no server is
            restarted.
        start_limit: The adaptive timeout for starting a replacement. The caller may report to it how long the
            framework's own start took.
        memory_limit: See above. The caller reports to it how long the servers in service take.
    """

    def __init__(
        self,
        launcher: ServerLauncher,
        router: RouterControl,
        colocated: Sequence[bool],
        restarts: RestartPolicy | None,
        start_timeout_s: float,
        clock: Callable[[], float],
        *,
        silence_s: float = SILENCE_S,
        gpu_wait_s: float = math.inf,
        memory_limit: AdaptiveTimeout | None = None,
    ) -> None:
        self.servers = [SupervisedServer(number, is_colocated) for number, is_colocated in enumerate(colocated)]
        self.routing = Routing(router, clock)
        self.version: int | None = None
        self.rollout_id = 0
        self.events: list[ServerEvent] = []
        self.reports_versions = False
        self.has_restarted = False
        self.withholds_routes = False
        self.broken_weights = ""
        self.start_limit = StartLimit(_START_MARGIN_S, start_timeout_s)
        self.memory_limit = memory_limit or AdaptiveTimeout(math.inf, start_timeout_s)
        self.memory = ALL_MEMORY
        self.offloaded = False
        self._launcher = launcher
        self._restarts = restarts
        self._start_timeout_s = start_timeout_s
        self._gpu_wait_s = min(gpu_wait_s, start_timeout_s)
        self._silence_s = silence_s
        self._clock = clock
        self._non_finite = BrokenWeights()
        self._last_cause = ""
        self._updating = False
        #: When the trainer began to wait, for the GPUs or for the end of a weight update.
        self._awaited_since = 0.0
        self._knows_places = False
        #: Incremented at each change that makes probes and copies that began earlier out of date.
        self._epoch = 0
        self._had_gpus_at = clock()
        self._had_server_at = clock()
        self._routed_at = clock()
        for server in self.servers:
            server.restarts = RestartBudget(restarts or RestartPolicy())
            self._adopt(server)
        self._route()

    # What is wanted

    def follow_hardware(self, places: Mapping[int, ServerSlots]) -> None:
        """Record where the servers should run. A server with other GPUs than before gets a new restart budget."""
        for number, place in places.items():
            server = self.servers[number]
            if not self._knows_places:
                server.started_on = place
            elif place != server.place:
                server.restarts = RestartBudget(server.restarts.policy)
                server.given_up = False
                server.start_at = min(server.start_at, self._clock())
            server.place = place
        self._knows_places = True

    def set_memory(self, memory: Memory, offloaded: bool) -> None:
        """Record which parts of their GPU memory colocated servers should hold, and whether a trainer has their GPUs.

        The supervisor applies this to replacements. The caller must apply it to the servers that are in service.
        """
        if not self._updating:
            self._awaited_since = self._clock()
        self.memory = memory
        self.offloaded = offloaded
        self.observe_again()

    def drop(self, number: int, cause: str, *, stacks: str = "", non_finite: bool = False) -> None:
        """Stop a server that has failed a call.

        Args:
            stacks: The Python stacks of its ranks, for the event log.
            non_finite: Whether it has computed NaN or infinity, for which the weights may be at fault.
        """
        if self.servers[number].joined:
            self._stop(self.servers[number], cause, stacks=stacks)
            if non_finite:
                self._suspect_weights(self.servers[number])
            self._route()

    def observe_again(self) -> None:
        """Make the next round probe all servers. The property `observed` becomes true when they have answered."""
        self._epoch += 1
        for server in self.servers:
            server.probe_at = -math.inf
            server.version_at = -math.inf

    def begin_update(self) -> None:
        """Begin a weight update. Until it ends, replacements enter service only through `admit`, so that none misses it."""
        self.set_memory(self.memory, offloaded=False)
        self._updating = True

    def admit(self, wait_for_all: bool) -> bool:
        """Add the replacements that wait for weights to the weight update, and return whether the update can start.

        If it cannot, call this again later. With `wait_for_all`, it also waits for replacements that are still
        starting.
        """
        if any(server.step and server.step.copies for server in self.servers):
            return False
        for server in self._in(ServerState.WAITING):
            if server.step is None and server.memory == self._memory_of(server):
                self._join(server, ServerState.UPDATING)
        if self._in(ServerState.WAITING) or (wait_for_all and any(map(self._is_coming, self.servers))):
            return False
        return not self.servers or any(server.joined for server in self.servers)

    def end_update(self, version: int) -> None:
        """Record that all servers in the weight update now hold `version`, and let the new ones serve requests."""
        for server in self._in(ServerState.SERVING):
            server.restarts.note_useful_work(self.rollout_id)
        for server in self._in(ServerState.UPDATING):
            server.state = ServerState.SERVING
        self.version = version
        self._updating = False
        self.observe_again()
        self._route()

    # What is observed

    @property
    def observed(self) -> bool:
        """Whether all servers were probed since `observe_again`, and the dead ones have been killed."""
        stopping = any(server.step for server in self._in(ServerState.DOWN))
        return not stopping and all(server.probed_epoch == self._epoch for server in self.servers if server.joined)

    @property
    def memory_settled(self) -> bool:
        """Whether every colocated replacement holds exactly the GPU memory in `memory`, with no start or copy under way."""
        pending = [server for server in self.servers if server.colocated and not server.joined]
        return all(
            server.step is None and (server.process is None or server.memory == self.memory) for server in pending
        )

    @property
    def serves(self) -> bool:
        """Whether at least one server is serving with the current weights."""
        return bool(self._in(ServerState.SERVING))

    @property
    def needs_trainer(self) -> bool:
        """Whether a replacement is waiting for weights that no server has, so that a trainer must send them."""
        waits = any(server.step is None for server in self._in(ServerState.WAITING))
        return waits and not (self.serves or self._updating or self.offloaded or self.broken_weights)

    @property
    def failure(self) -> str:
        """The reason why no server will come back, or "" if one is in service or may still return."""
        if self.broken_weights:
            return self.broken_weights
        if not self.servers or any(server.joined or server.state is ServerState.WAITING for server in self.servers):
            return ""
        if self._restarts is None:
            return f"all rollout servers have died{self._last_cause}"
        placed = [server for server in self.servers if server.place is not None]
        if placed and all(server.restarts.retries > 1 or server.start_at == math.inf for server in placed):
            return f"all rollout servers have died and used up their restarts (--max-cell-restarts){self._last_cause}"
        # Servers that keep moving get a new budget each time, and never use it up.
        limit_s = return_limit_s(self._start_timeout_s)
        all_keep_failing = placed and all(server.give_ups > 1 for server in placed)
        if all_keep_failing and self._clock() > self._had_server_at + limit_s:
            return f"no rollout server came back within {limit_s:g} s (twice --cell-start-timeout){self._last_cause}"
        if self._clock() > self._had_gpus_at + self._gpu_wait_s:
            return f"no rollout server has had GPUs for {self._gpu_wait_s:g} s"
        return ""

    @property
    def holds_requests(self) -> bool:
        """Whether requests should be held back, because no server can take them now but one is expected to later."""
        if self.serves:
            return self._routed_at < self._clock() < self._routed_at + _UNLISTED_S and not self._is_routed()
        return bool(self.servers) and self._restarts is not None and not self.failure

    # One round

    def reconcile(self) -> None:
        """Run one supervision round: process finished operations and probes, and start those that are due."""
        for server in self.servers:
            self._finish_step(server)
            self._observe(server)
        for server in self.servers:
            self._advance(server)
        if not self._knows_places or any(server.process or server.place is not None for server in self.servers):
            self._had_gpus_at = self._clock()
        if any(server.joined for server in self.servers):
            self._had_server_at = self._clock()
        self._route()
        self.routing.reconcile()
        if not self.serves or self._is_routed():
            self._routed_at = self._clock()

    def _route(self) -> None:
        processes = [server.process for server in self._in(ServerState.SERVING)]
        urls = {process.url for process in processes if process and process.url}
        self.routing.want(set() if self.withholds_routes else urls)

    def _is_routed(self) -> bool:
        listed = self.routing.listed or ()
        return any(server.process and server.process.url in listed for server in self._in(ServerState.SERVING))

    def _finish_step(self, server: SupervisedServer) -> None:
        if (step := server.step) is None:
            return
        if step.future.done():
            error = step.future.exception()
            server.step = None
            step.finish("" if error is None else first_line(error))
        elif self._clock() > step.deadline:
            server.step = None
            self._stop(server, step.timeout, timed_out=True)
        elif server.state is ServerState.STARTING and (
            late := self.start_limit.check(server.number, self._clock() - server.start_at)
        ):
            self._stop(server, late, timed_out=True)

    def _observe(self, server: SupervisedServer) -> None:
        if server.probe is not None and server.probe.done():
            probe = Probe() if server.probe.exception() else server.probe.result()
            server.probe = None
            server.probed_epoch = server.probe_epoch
            self._stop_if_failed(server, probe)
        now = self._clock()
        if server.process is None or server.state is ServerState.STARTING or server.probe or now < server.probe_at:
            return
        with_version = now >= server.version_at and self._must_be_current(server)
        server.probe = server.process.probe(with_version)
        server.probe_epoch = self._epoch
        server.probe_at = now + min(_PROBE_MAX_S, max(_PROBE_MIN_S, _PROBE_PER_SERVER_S * len(self.servers)))
        if with_version:
            server.version_at = now + _VERSION_S

    def _stop_if_failed(self, server: SupervisedServer, probe: Probe) -> None:
        if cause := probe.failure or self._wrong_version(server, probe.version):
            self._stop(server, cause, timed_out=probe.timed_out, stacks=probe.stacks)
            if probe.non_finite:
                self._suspect_weights(server)
        elif cause := server.silence.check(probe.silent, self._clock(), self._silence_s):
            self._stop(server, cause, timed_out=True)

    def _suspect_weights(self, server: SupervisedServer) -> None:
        if self._restarts is None:
            return
        peers = [peer.number for peer in self.servers if peer.joined or self._is_coming(peer)]
        problem = self._non_finite.note_exit(server.number, self.version, peers)
        if problem and not self.broken_weights:
            logger.error("No rollout server is restarted, because %s.", problem)
            self.broken_weights = problem

    def _must_be_current(self, server: SupervisedServer) -> bool:
        at_rest = self.version is not None and not self._updating
        return at_rest and server.state is ServerState.SERVING and self._memory_of(server) == ALL_MEMORY

    def _wrong_version(self, server: SupervisedServer, found: str | None) -> str:
        if found is None or server.probe_epoch != self._epoch or not self._must_be_current(server):
            return ""
        if found == str(self.version):
            self.reports_versions = True
        elif self.reports_versions:
            return f"it holds weight version {found} instead of {self.version}"
        return ""

    def _advance(self, server: SupervisedServer) -> None:
        if self._restarts is None:
            if server.process is None and server.step is None:
                self._adopt(server)
        elif server.process is None:
            if server.step is None and not self.broken_weights:
                self._restart(server)
        elif server.started_on != server.place and (self._updating or not server.joined):
            self._stop(server, "its GPUs were lost or excluded")  # A server that still works finishes its rollout.
        elif server.state is ServerState.WAITING and server.step is None:
            if server.memory != self._memory_of(server):
                self._change_memory(server, server.process)
            else:
                self._copy_weights(server, server.process)

    # The steps

    def _adopt(self, server: SupervisedServer) -> None:
        if (process := self._launcher.find(server.number)) is not None:
            server.process = process
            server.state = ServerState.SERVING

    def _restart(self, server: SupervisedServer) -> None:
        now = self._clock()
        if server.place is None or now < server.start_at or (server.colocated and self.offloaded):
            return

        def finish(failure: str) -> None:
            if failure:
                self._stop(server, failure)
            else:
                server.state = ServerState.WAITING
                self.start_limit.observe(self._clock() - now)

        server.given_up = False
        server.process, started = self._launcher.start(server.number, server.place)
        server.state = ServerState.STARTING
        server.started_on = server.place
        server.start_at = now
        server.memory = ALL_MEMORY
        server.copy_at = -math.inf
        self.has_restarted = True
        server.step = PendingStep(started, math.inf, "", finish)

    def _change_memory(self, server: SupervisedServer, process: ServerProcess) -> None:
        def finish(failure: str) -> None:
            if failure:
                self._stop(server, failure)

        changed = process.change_memory(server.memory, self.memory)
        server.memory = self.memory
        deadline = self._clock() + self.memory_limit.seconds(timeouts=server.restarts.stalls)
        server.step = PendingStep(changed, deadline, "it hangs while it moves its GPU memory", finish)

    def _copy_weights(self, server: SupervisedServer, process: ServerProcess) -> None:
        copying = any(peer.step and peer.step.copies for peer in self.servers)
        current = [peer.process for peer in self.servers if peer.process and self._must_be_current(peer)]
        sources = [source for source in current if process.can_copy_from(source)]
        if copying or not sources or self._clock() < server.copy_at:
            return
        version = self.version

        def finish(failure: str) -> None:
            if failure:
                log = logger.warning if server.copy_at == -math.inf else logger.debug
                log("Rollout server %d could not copy the weights from another server: %s", server.number, failure)
                server.copy_at = self._clock() + _COPY_AGAIN_S
            elif self.version == version and not self._updating and self._memory_of(server) == ALL_MEMORY:
                self._join(server, ServerState.SERVING)

        copied = process.copy_from(sources[server.number % len(sources)])
        server.step = PendingStep(copied, self._clock() + _COPY_S, "it hangs while it copies weights", finish, True)

    def _join(self, server: SupervisedServer, state: ServerState) -> None:
        assert server.process is not None
        server.process.join()
        server.state = state
        server.give_ups = 0
        logger.warning("Rollout server %d has restarted.", server.number)
        self._report("cell_restarted", server)

    def _stop(self, server: SupervisedServer, cause: str, *, timed_out: bool = False, stacks: str = "") -> None:
        if server.process is None:
            return
        if has_joined := server.joined:
            logger.warning("Rollout server %d at %s is out of service: %s", server.number, server.process.url, cause)
            self._report("cell_dead", server, cause, stacks)
            server.incarnation += 1
            self._last_cause = f"; the last because {cause}"
        else:
            logger.warning("Rollout server %d did not restart: %s", server.number, cause)
        now = self._clock()
        is_awaited = self._updating or (self.offloaded and server.colocated and not server.joined)
        stopped: Future[None] = server.process.stop()
        server.step = PendingStep(stopped, now + _STOP_S, "", lambda _: None)
        server.process = None
        server.probe = None
        server.silence = Silence()
        server.state = ServerState.DOWN
        # The failure does not count against the GPUs that it moves to.
        if self._restarts is None or server.started_on != server.place:
            return
        if not has_joined:
            self._report(START_FAILED, server, cause)
        has_held_up_run = is_awaited and any(peer.joined for peer in self.servers)
        cost_s = now - self._awaited_since if has_held_up_run else 0.0
        stalled = timed_out or cost_s >= self._restarts.stall_s
        server.given_up, delay_s = server.restarts.note_failure(self.rollout_id, cost_s=cost_s, stalled=stalled)
        server.start_at = now + delay_s
        if server.given_up:
            server.give_ups += 1
            logger.warning("Rollout server %d is given up (out of restarts): %s.", server.number, cause)
            self._report("cell_given_up", server, cause)

    def _report(self, kind: str, server: SupervisedServer, cause: str = "", stacks: str = "") -> None:
        self.events.append(ServerEvent(kind, server.number, server.incarnation, cause, stacks))

    def _in(self, state: ServerState) -> list[SupervisedServer]:
        return [server for server in self.servers if server.state is state]

    def _memory_of(self, server: SupervisedServer) -> Memory:
        return self.memory if server.colocated else ALL_MEMORY

    def _is_coming(self, server: SupervisedServer) -> bool:
        """Return whether a server is being restarted, as opposed to serving, out of restarts or without GPUs."""
        return not server.joined and server.place is not None and not server.given_up
