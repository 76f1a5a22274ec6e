"""Run the supervisors in slime's rollout manager, and let the manager and the driver wait for them."""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import httpx
import ray
from ray.actor import ActorHandle

from megatron_rollout.runtime.threads import Background
from trainer_hooks.cells.supervision.calls import failed_calls
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout
from trainer_hooks.cells.supervision.restarts import RestartPolicy
from trainer_hooks.frameworks.options.timeouts import command_limit
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.servers.losses import NoLiveEngines, WeightsNotFinite
from trainer_hooks.frameworks.servers.pinger import SILENCE_S, finish_generation_checks
from trainer_hooks.frameworks.slime.servers.actors import ActorLauncher, ActorServer
from trainer_hooks.frameworks.slime.servers.control import LogEntry, RolloutServer, ServerReport, entry_of
from trainer_hooks.frameworks.slime.servers.link import Link, LinkServer
from trainer_hooks.frameworks.slime.servers.protocols import RolloutManager, ServedModel
from trainer_hooks.frameworks.slime.servers.router import HttpRouter, RouterProcess, hold_requests
from trainer_hooks.frameworks.slime.servers.states import (
    ALL_MEMORY,
    Memory,
    Probe,
    ServerProcess,
    ServerSlots,
    SupervisedServer,
)
from trainer_hooks.frameworks.slime.servers.supervisor import ServerSupervisor, return_limit_s

logger = logging.getLogger(__name__)

#: How long all servers may lack GPUs in a run that can restart. A restart can do with fewer, or else waits on.
_GPU_WAIT_S = 900.0
#: The longest time in seconds between two supervision rounds, and between two checks of whether a held request may go
#: on.
_ROUND_S = 0.1
#: Seconds to wait for a probe of all servers, and for the router to list new ones. On timeout, the caller simply
#: continues.
_OBSERVE_S = 10.0
_ROUTE_S = 5.0


class ServerService:
    """Runs one `ServerSupervisor` per model of a rollout manager, in a background thread.

    The driver calls it through `link`, from several threads and also while a rollout is being generated.

    Args:
        routers: The routers that the manager has started, by port.
        restarts: Whether the policy's servers are restarted here. Otherwise that is left to the framework.
        began: When the manager began to start the servers.

    Attributes:
        policy: The supervisor of the servers that receive the trainer's weights, if there are any.
        dead_urls: The URLs of the servers that have been stopped.
        on_leave: Called with the URL of a server once the router no longer lists it.
        on_join: Called with the URL of a new server once the router lists it.
    """

    def __init__(
        self, manager: RolloutManager, routers: Mapping[int, RouterProcess], restarts: bool, began: float
    ) -> None:
        self.stopped = threading.Event()
        self.on_leave: Callable[[str], None] = lambda url: None
        self.on_join: Callable[[str], None] = lambda url: None
        self._began: float | None = began
        self._args = manager.args
        self._changed = threading.Condition()
        self._due = threading.Event()
        self._background = Background(self._due.set)
        self._model = manager._get_updatable_server()
        self._start_timeout_s = self._args.cell_start_timeout if restarts else math.inf
        #: The timeout of every wait for a server to come back.
        self._limit_s = return_limit_s(self._start_timeout_s)
        #: The adaptive timeouts of the calls that release or resume GPU memory, by method and tags.
        self._memory_limits: dict[tuple[str, ...], AdaptiveTimeout] = defaultdict(lambda: command_limit(self._args))
        self._supervisors = {
            (model.router_ip.strip("[]"), int(model.router_port)): self._supervise(model, routers, restarts)
            for model in manager.servers.values()
        }
        self.policy = None
        if self._model is not None:
            self.policy = self._supervisors[self._model.router_ip.strip("[]"), int(self._model.router_port)]
        self._keeps_log = restarts
        self._log: list[LogEntry] = []
        self._logged = 0
        self._alive = self._urls()
        self._listed = set(self._alive)
        self.dead_urls: set[str] = set()
        self._holding: list[ServerSupervisor] = []
        self._generations = 0
        #: Why requests could not reach a server at some time of the current generation, or "".
        self._past_outage = ""
        self._rescuing = False
        self._rescue_failure = ""
        self._link: LinkServer | None = None
        self._versions: VersionCheck | None = None
        self._hold_requests()
        threading.Thread(target=self._run, name="server-supervisor", daemon=True).start()

    def _supervise(self, model: ServedModel, routers: Mapping[int, RouterProcess], restarts: bool) -> ServerSupervisor:
        args = self._args
        launcher = ActorLauncher(model, self._background)
        # A new router would lack the external servers, which are not supervised.
        child = None if view(args).rollout_external else routers.get(int(model.router_port))
        url = f"http://{model.router_ip}:{model.router_port}"
        router = HttpRouter(args, url, child, launcher.worker_types, self._background)
        colocated = [group.needs_offload for group, _ in launcher.positions]
        policy = None
        if restarts and model is self._model and not view(args).rollout_external:
            policy = RestartPolicy(max_restarts=args.max_cell_restarts)
        silence_s = view(args).rollout_silence_timeout or SILENCE_S
        if view(args).rollout_external:  # Nothing could replace such a server, so it may as well come back.
            silence_s = math.inf
        return ServerSupervisor(
            launcher,
            router,
            colocated,
            policy,
            self._start_timeout_s,
            time.monotonic,
            silence_s=silence_s,
            gpu_wait_s=_GPU_WAIT_S if view(args).save else math.inf,
            memory_limit=command_limit(args) if any(colocated) else None,
        )

    def link(self) -> Link:
        if self._link is None:
            self._link = LinkServer(self, ray.util.get_node_ip_address(), 2.0 * self._limit_s)
        return self._link.link

    def close(self) -> None:
        """Stop supervising, so that the end of the run does not look like a failure."""
        with self._changed:
            self.stopped.set()

    def _run(self) -> None:
        while not self.stopped.is_set():
            self._due.wait(_ROUND_S)
            self._due.clear()
            try:
                self._round()
            except Exception:
                logger.exception("A round of the server supervisor failed and will be repeated")
                time.sleep(1.0)

    def _round(self) -> None:
        with self._changed:
            for supervisor in () if self.stopped.is_set() else self._supervisors.values():
                supervisor.reconcile()
                self._take_events(supervisor)
            alive = self._urls()
            self.dead_urls = (self.dead_urls | self._alive) - alive
            self._alive = alive
            self._holding = [supervisor for supervisor in self._supervisors.values() if supervisor.holds_requests]
            self._past_outage = self._worst_outage()
            self._announce_routes()
            self._changed.notify_all()

    def _take_events(self, supervisor: ServerSupervisor) -> None:
        if supervisor is self.policy and self._keeps_log:
            self._log += map(entry_of, supervisor.events)
        supervisor.events.clear()

    def _urls(self) -> set[str]:
        servers = [server for supervisor in self._supervisors.values() for server in supervisor.servers]
        return {server.process.url for server in servers if server.process and server.joined}

    def _announce_routes(self) -> None:
        if self.policy is None or (listed := self.policy.routing.listed) is None:
            return
        for url in self._listed - listed - self._alive:
            self._listed.remove(url)
            self._background(functools.partial(self.on_leave, url))
        for url in (listed & self._alive) - self._listed:
            self._listed.add(url)
            self._background(functools.partial(self.on_join, url))

    def _wait(self, condition: Callable[[], object], timeout_s: float) -> bool:
        self._due.set()
        with self._changed:
            return bool(self._changed.wait_for(condition, timeout_s))

    # For the rollout manager

    def find_deaths(self) -> None:
        """Check now which servers are dead, with a probe that is safe for a paused server."""
        with self._changed:
            for supervisor in self._supervisors.values():
                supervisor.observe_again()
        self._wait(lambda: all(supervisor.observed for supervisor in self._supervisors.values()), _OBSERVE_S)

    def offload(self) -> None:
        """Release the servers' GPU memory for a colocated trainer, after any replacement on those GPUs has started."""
        with self._changed:
            for supervisor in self._supervisors.values():
                supervisor.set_memory(frozenset(), offloaded=True)
        self._wait(lambda: all(supervisor.memory_settled for supervisor in self._supervisors.values()), self._limit_s)
        finish_generation_checks(_OBSERVE_S)
        self._call_colocated(self._supervisors.values(), "release_memory_occupation", None)

    def onload(self, tags: Sequence[str] | None = None) -> None:
        """Let the colocated servers allocate their GPU memory again after the trainer has used the GPUs."""
        self._call_colocated(self._supervisors.values(), "resume_memory_occupation", tags)
        with self._changed:
            for supervisor in self._supervisors.values():
                supervisor.set_memory(supervisor.memory | frozenset(tags or ALL_MEMORY), offloaded=False)

    def _call_colocated(self, supervisors: Iterable[ServerSupervisor], method: str, tags: Sequence[str] | None) -> None:
        options = {} if tags is None else {"tags": list(tags)}
        with self._changed:
            calls = {
                (supervisor, server, server.process): getattr(server.process.leader, method).remote(**options)
                for supervisor in supervisors
                for server in supervisor.servers
                if server.colocated and server.joined and isinstance(server.process, ActorServer)
            }
        limit = self._memory_limits[method, *(tags or ())]
        for (supervisor, server, process), error in failed_calls(calls, limit):
            self._drop(supervisor, server, process, f"{method} failed: {first_line(error)}")
        if self.policy is not None and limit.slowest_s < math.inf:
            with self._changed:
                self.policy.memory_limit.observe(limit.slowest_s)

    def _drop(
        self, supervisor: ServerSupervisor, server: SupervisedServer, process: ServerProcess | None, cause: str
    ) -> None:
        """Examine a server that has failed a call, and stop it.

        Examining takes seconds, so it happens outside the lock, and the supervisor keeps running.
        """
        found = process.examine(cause) if isinstance(process, ActorServer) else Probe(cause)
        with self._changed:
            if server.process is process:
                supervisor.drop(server.number, found.failure, stacks=found.stacks, non_finite=found.non_finite)

    def begin_generation(self) -> None:
        """Record that a rollout or an evaluation has begun.

        Only during one may the trainers be asked for emergency weights.
        """
        with self._changed:
            if not self._generations:
                self._past_outage = ""
            self._generations += 1

    def end_generation(self) -> None:
        """Record that a rollout or an evaluation has ended, after waiting for any emergency weight update to finish.

        The training script will use the trainers and the GPUs next.
        """
        with self._changed:
            self._changed.wait_for(lambda: not self._rescuing, self._limit_s)
            self._generations -= 1

    @property
    def failure(self) -> str:
        """Why generation cannot succeed any more, or ""."""
        return self._rescue_failure or (self.policy.failure if self.policy else "")

    def loss(self, description: str) -> NoLiveEngines:
        """Return the error with which the run loses its servers. Its type says whether the weights are the cause."""
        is_broken = self.policy is not None and self.policy.broken_weights
        return WeightsNotFinite(description) if is_broken else NoLiveEngines(description)

    def explain(self, error: Exception) -> None:
        """Raise NoLiveEngines from an error of a rollout function, if the loss of the servers or the router caused it.

        The servers may be back by now, because a rollout function can run for a long time after one of its requests has
        failed.
        """
        if isinstance(error, NoLiveEngines):
            return
        if cause := self._worst_outage() if _is_unserved(error) else self._lost_servers():
            raise self.loss(cause) from error

    def _lost_servers(self) -> str:
        has_none = self.policy is not None and self.policy.servers and not self.policy.serves
        return self.failure or ("all rollout servers have died" if has_none else "")

    def _worst_outage(self) -> str:
        is_silent = self.policy is not None and self.policy.routing.listed is None
        present = self._lost_servers() or ("the router does not answer" if is_silent else "")
        return self.failure or self._past_outage or present

    @property
    def version(self) -> int:
        """The weight version that the servers hold, or 0 before the first update."""
        return (self.policy and self.policy.version) or 0

    def check_samples(self, rollout_id: int, samples: Iterable[object], first_version: int) -> None:
        """Mask the samples that stale weights have generated, and log the rollout's weight versions.

        `first_version` is the servers' weight version before the rollout.
        """
        if self.policy is None:
            return
        self._versions = self._versions or VersionCheck(self._args, len(self._supervisors) > 1)
        fields = self._versions.check(samples, first_version, self.version, self.policy.has_restarted)
        self.log("weight_versions", {"rollout_id": rollout_id, **fields})

    def log(self, kind: str, fields: dict[str, object]) -> None:
        """Queue an event for the driver's event log. It is dropped if no server gets the policy's weights."""
        if self.policy is not None:
            with self._changed:
                self._log.append(LogEntry(kind, fields))

    def count_servers(self) -> int:
        """Return how many servers the policy has, including external ones and those that are out of service."""
        if self._model is None or self.policy is None:
            return 0
        return len(self.policy.servers or self._model.engines)

    def _hold_requests(self) -> None:
        async def served(url: Any) -> None:
            supervisor = self._supervisors.get((url.host, url.port or 80))
            deadline = time.monotonic() + self._limit_s
            while supervisor and self._holds(supervisor) and time.monotonic() < deadline:
                await asyncio.sleep(_ROUND_S)
            if supervisor and (failure := supervisor.broken_weights or self._rescue_failure):
                raise self.loss(failure)  # The router would retry each attempt for seconds.

        hold_requests(served)

    def _holds(self, supervisor: ServerSupervisor) -> bool:
        return not (self.stopped.is_set() or self._rescue_failure) and (self._rescuing or supervisor in self._holding)

    # For the driver

    def roster(self) -> list[RolloutServer]:
        """Return all servers of the policy, including those that are out of service."""
        if (model := self._model) is None or self.policy is None:
            return []
        with self._changed:
            handles = [_leader(server) for server in self.policy.servers] or model.engines  # Those are external.
            failed = [server.restarts.has_failed for server in self.policy.servers] or [False] * len(handles)
        configs = getattr(model, "engine_parallel_configs", [None] * len(handles))
        rows = zip(handles, model.engine_gpu_counts, model.engine_gpu_offsets, configs, failed, strict=True)
        return [RolloutServer(number, *row) for number, row in enumerate(rows)]

    def report(self, received: int) -> ServerReport:
        """Return the servers' state, and the log entries that follow the first `received` ones."""
        with self._changed:
            if self.policy is None:
                return ServerReport()
            self._take_events(self.policy)
            del self._log[: received - self._logged]
            self._logged = received
            incomplete = not all(server.joined for server in self.policy.servers)
            return ServerReport(list(self._log), incomplete, self._needs_trainer())

    def follow_hardware(self, places: Mapping[int, ServerSlots]) -> None:
        """Tell the supervisor on which GPUs each server should run, by server number."""
        with self._changed:
            if self.policy is not None and self.policy.servers:
                self.policy.follow_hardware(places)

    def drop(self, number: int, cause: str) -> None:
        """Stop a server that has failed a call, so that it is restarted."""
        if self.policy is not None:
            server = self.policy.servers[number]
            self._drop(self.policy, server, server.process, cause)

    def prepare_update(self, rollout_id: int, wait_for_all: bool) -> None:
        """Remove the dead servers from the roster, and add the replacements that are ready.

        Call this before each attempt at a weight update. With `wait_for_all`, it waits for the replacements even if
        another server is alive.

        Raises:
            NoLiveEngines: No server is alive, and none comes back.
        """
        if (policy := self.policy) is None:
            return
        with self._changed:
            if self._began is not None:  # The framework may have waited for its servers until this first update.
                policy.start_limit.observe(time.monotonic() - self._began)
                self._began = None
            policy.rollout_id = rollout_id
            policy.begin_update()
        self.find_deaths()
        self._wait(lambda: policy.failure or policy.admit(wait_for_all), self._limit_s)
        if policy.servers and not any(server.joined for server in policy.servers):
            raise self.loss(policy.failure or f"no rollout server came back within {self._limit_s:g} s")

    def end_update(self, version: int) -> None:
        """Report that all servers in service hold weight `version`. Replacement servers then start to get requests."""
        if (policy := self.policy) is not None:
            with self._changed:
                policy.end_update(version)
                self._rescue_failure = ""
            self._wait(lambda: policy.routing.settled, _ROUTE_S)

    def _needs_trainer(self) -> bool:
        return self.policy is not None and self.policy.needs_trainer and self._generations > 0

    def begin_rescue(self) -> bool:
        """Begin an emergency weight update, and return True, if generation is still waiting for a trainer's weights.

        The current rollout or evaluation then does not return until `end_rescue` is called.
        """
        with self._changed:
            if self.policy is None or not self._needs_trainer():
                return False
            self._rescuing = True
            # The router still retries earlier requests, and SGLang would crash on one before its KV cache is back.
            self.policy.withholds_routes = view(self._args).offload_rollout
        if view(self._args).offload_rollout:  # A colocated trainer needs the memory of the KV cache in order to send.
            self._set_policy_memory(frozenset({"weights"}))
        return True

    def _set_policy_memory(self, memory: Memory) -> None:
        assert self.policy is not None
        with self._changed:
            self.policy.set_memory(memory, offloaded=False)

    def end_rescue(self, failure: str) -> None:
        """End an emergency weight update. Generation continues if `failure` is "", and otherwise fails with that cause."""
        try:
            if view(self._args).offload_rollout and self.policy and not failure:
                self._call_colocated([self.policy], "resume_memory_occupation", ["kv_cache", "cuda_graph"])
                self._set_policy_memory(ALL_MEMORY)
        finally:
            with self._changed:
                if self.policy is not None:
                    self.policy.withholds_routes = False
                self._rescuing = False
                self._rescue_failure = failure
                self._changed.notify_all()


def _is_unserved(error: Exception) -> bool:
    """Return whether the error is a transport error or a 5xx status, as a request gets during an outage."""
    if isinstance(error, httpx.HTTPStatusError):
        return error.response.is_server_error
    return isinstance(error, httpx.TransportError)


def _leader(server: SupervisedServer) -> ActorHandle | None:
    return server.process.leader if server.joined and isinstance(server.process, ActorServer) else None
