"""Start, probe and stop rollout servers through the Ray actors of slime's server groups, for the supervisor."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import os
import threading
import uuid
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

import httpx
import ray
from ray.actor import ActorHandle

from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.threads import Background
from trainer_hooks.cells.supervision.hardware import Slot, describe_gpus
from trainer_hooks.cells.supervision.health import Identity, first_line
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.security.auth import token_of
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.servers.pinger import GenerationCheck, Pinger
from trainer_hooks.frameworks.slime.servers.link import Link, LinkServer
from trainer_hooks.frameworks.slime.servers.process import Server, refuses, server_client
from trainer_hooks.frameworks.slime.servers.protocols import ServedModel, ServerGroup
from trainer_hooks.frameworks.slime.servers.states import Memory, Probe, ServerProcess

#: Timeouts in seconds for a short command, and for each stage of copying the weights from another server.
_COMMAND_S = 30.0
_COPY_S = 120.0
#: Seconds that an actor gets to stop its server before it is killed, by whether the server is a Megatron server. Those
#: exit with their actor anyway.
_GRACE_S = {True: 0.25, False: 2.0}
#: Seconds to wait for a server to report why it exits, once its port has closed.
_ENDING_S = 1.0
#: The same for a server that has only failed a call, and so has probably no report.
_POSSIBLE_ENDING_S = 0.05
_EXITED = "its server has exited"
#: slime's first port, and the last one below the kernel's ephemeral ports.
_FIRST_PORT = 15000
_LAST_PORT = 32000


class ActorLauncher:
    """Finds and starts the servers of one model. See `ServerLauncher`.

    Attributes:
        positions: For each server, its server group and its slice of that group's `all_engines`.
        worker_types: The role (such as "prefill") of the server at each URL, which the router needs to know.
    """

    def __init__(self, model: ServedModel, background: Background) -> None:
        self.background = background
        self.positions = [
            (group, slice(first, first + group.nodes_per_engine))
            for group in model.server_groups
            for first in range(0, len(group.all_engines), group.nodes_per_engine)
        ]
        self.worker_types: dict[str, str] = {}
        self._next_port: dict[str, int] = {}
        self._port_locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        self._found_at_start = [self._find(number) for number in range(len(self.positions))]
        for server in filter(None, self._found_at_start):
            server.look(wait_s=_COMMAND_S)
        self._first_port = max((httpx.URL(url).port or 0 for url in self.worker_types), default=_FIRST_PORT) + 1

    def find(self, number: int) -> ActorServer | None:
        known = self._found_at_start[number]
        self._found_at_start[number] = None
        return known or self._find(number)

    def _find(self, number: int) -> ActorServer | None:
        group, span = self.positions[number]
        actors = group.all_engines[span]
        return ActorServer(self, group, span, actors, joined=True) if all(actors) else None

    def start(self, number: int, slots: Sequence[Slot]) -> tuple[ActorServer, Future[None]]:
        server = ActorServer(self, *self.positions[number], [], joined=False)
        return server, self.background(lambda: server.start(slots))

    def create_actors(self, group: ServerGroup, address: str) -> list[object]:
        """Create a server's actors on ports that no earlier server had, since a router may still list those."""
        with self._port_locks[address]:
            calls, cursors = group.start_engines({0: self._next_port.get(address, self._first_port)})
            after = max(cursors.values())
            self._next_port[address] = after if after < _LAST_PORT else _FIRST_PORT
        return calls


class ActorServer:
    """One incarnation of a server, with an actor on each of its nodes. See `ServerProcess`."""

    def __init__(
        self, launcher: ActorLauncher, group: ServerGroup, span: slice, actors: list[ActorHandle], joined: bool
    ) -> None:
        self._launcher = launcher
        self._group = group
        self._span = span
        self._actors = actors
        self._joined = joined
        self._address = ""
        self._stopped = False
        #: The process and the Ray node of each actor.
        self._identities: Sequence[Identity] = ()
        self._nodes: Sequence[str] = ()
        #: Reaches the `Server` in the first actor, also while that actor is busy. SGLang's actors have none.
        self._link: Link | None = None
        self._pings: list[ray.ObjectRef] = []
        self._pinger: Pinger | None = None
        self._generation: GenerationCheck | None = None
        #: The copy of the group in which the framework creates the actors of a replacement.
        self._starting_in: ServerGroup | None = None

    @property
    def url(self) -> str:
        return "" if self._group.worker_type == "encoder" else self._address

    @property
    def leader(self) -> ActorHandle:
        return self._actors[0]

    @property
    def _is_megatron(self) -> bool:
        return bool(self._actors) and hasattr(self.leader, "call_server")

    def start(self, slots: Sequence[Slot]) -> None:
        """Start the server on `slots`, and return once it can generate. A call of `stop` ends the wait."""
        if not _consecutive(slots, len(slots) // self._group.nodes_per_engine):
            raise ValueError(f"a server needs consecutive GPUs on each node, but Ray assigned {describe_gpus(slots)}")
        self._starting_in = group = self._group_on(slots)
        try:
            calls = self._launcher.create_actors(group, slots[0].address)
            self._actors = group.all_engines[self._span]
            if not self._stopped:
                ray.get(calls)
                ray.get([actor.__ray_call__.remote(_set_router, self._group.router_ip) for actor in self._actors])
                self.look(wait_s=_COMMAND_S)
        finally:
            if self._stopped:  # It may have been stopped before its actors existed.
                self._kill()

    def _group_on(self, slots: Sequence[Slot]) -> ServerGroup:
        """Return a copy of the server group from which the framework will start only this server, on `slots`."""
        group: Any = self._group
        _, bundles, gpus = group.pg
        bundles = list(bundles)
        gpus = list(gpus)
        first = group.gpu_offset + self._span.start // group.nodes_per_engine * len(slots)
        for index, slot in enumerate(slots, first):
            bundles[index] = slot.bundle
            gpus[index] = slot.gpu
        entries: list[object] = [False] * len(group.all_engines)
        entries[self._span] = [None] * group.nodes_per_engine
        args = copy.copy(group.args)
        Settings(args).server_awaits_weights = True
        placement = slots[0].group, bundles, gpus
        # Without a router address, the server does not register while it has the initial weights.
        return dataclasses.replace(group, args=args, all_engines=entries, pg=placement, router_ip="")

    def probe(self, with_version: bool) -> Future[Probe]:
        # The supervisor asks for the version only between weight updates, and while the server has all of its memory.
        hang = self._check_generation() if with_version else ""
        return self._launcher.background(lambda: Probe(hang, timed_out=True) if hang else self._probe(with_version))

    def _check_generation(self) -> str:
        if self._is_megatron or not self.url or view(self._group.args).rollout_external:
            return ""
        self._generation = self._generation or GenerationCheck(self.url, self._group.args)
        return self._generation.check()

    def _probe(self, with_version: bool) -> Probe:
        failure = self.look(wait_s=0.2)
        if failure == _EXITED:
            return self._ask_for_ending(_ENDING_S) or Probe(_EXITED)
        if failure:
            return Probe(failure)
        if not self._address:
            return Probe()
        self._pinger = self._pinger or Pinger(self._address, self._group.args)
        silent = self._pinger.owes_reply()
        return Probe(version=self._read_version() if with_version else None, silent=silent)

    def _ask_for_ending(self, wait_s: float) -> Probe | None:
        """Return the server's own report of why it exits, or None if it has sent none.

        A Ray call could not fetch the report, because slime's `flush_cache` keeps the actor of a dead server
        busy for a minute.
        """
        with contextlib.suppress(NoLiveEngines):  # The actor may be dead too.
            ending = None if self._link is None else self._link.ending(wait_s)
            if isinstance(ending, Probe):
                return ending._replace(failure=f"{_EXITED}: {ending.failure}")
        return None

    def look(self, wait_s: float) -> str:
        """Ping the server's actors, record its address, and return why the server is dead, or "" if it is alive.

        A slow or paused server counts as alive.
        """
        if self._joined and self._group.all_engines[self._span] != self._actors:
            return "it failed the framework's health check"
        if not self._pings:  # Ray would keep 4 KB of task events for each ping.
            calls = [actor.__ray_call__.options(enable_task_events=False) for actor in self._actors]
            self._pings = [call.remote(_whereabouts) for call in calls]
        answered, pending = ray.wait(self._pings, num_returns=len(self._pings), timeout=wait_s)
        try:
            whereabouts = ray.get(answered)
        except (ray.exceptions.RayTaskError, ray.exceptions.ActorUnavailableError):
            self._pings = []
            return ""  # It has not been initialized yet, or the network is interrupted.
        except ray.exceptions.RayError as error:
            return first_line(error)
        if not pending:
            self._pings = []
            addresses, self._identities, self._nodes, links = zip(*whereabouts, strict=True)
            self._link = links[0]
            self._launcher.worker_types[addresses[0]] = self._group.worker_type
            self._address = addresses[0]
        return _EXITED if self._address and refuses(self._address) else ""

    def _read_version(self) -> str | None:
        """Return the weight version of a Megatron server, or None. SGLang is not asked, as its route varies by release."""
        if self._is_megatron and self._address:
            token = token_of(self._group.args)
            with contextlib.suppress(httpx.HTTPError), server_client(self._address, token, 2.0) as client:
                return str(client.get("/get_weight_version").raise_for_status().json()["weight_version"])
        return None

    def examine(self, cause: str) -> Probe:
        """Return what to record about a server that has failed a call with `cause`. This takes seconds.

        That is the server's own report if it is exiting, and otherwise `cause` with the Python stacks of its ranks.
        SGLang's processes provide neither a report nor stacks.
        """
        stacks = stacks_of(self._identities, self._nodes, "node")
        return self._ask_for_ending(_POSSIBLE_ENDING_S) or Probe(cause, stacks=stacks)

    def can_copy_from(self, source: ServerProcess) -> bool:
        return self._is_megatron and isinstance(source, ActorServer) and source._group is self._group

    def copy_from(self, source: ServerProcess) -> Future[None]:
        assert isinstance(source, ActorServer)
        return self._launcher.background(lambda: self._copy(source))

    def _copy(self, source: ActorServer) -> None:
        send = source.leader.call_server.remote
        receive = self.leader.call_server.remote
        source_host = httpx.URL(source._address).host
        own_host = httpx.URL(self._address).host
        plan = {"name": f"copy-{uuid.uuid4().hex}"}
        plan |= ray.get(send("offer_weights", _COMMAND_S), timeout=2 * _COMMAND_S)
        plan |= ray.get(receive("expect_weights", _COMMAND_S, host=own_host, timeout_s=_COPY_S), timeout=2 * _COMMAND_S)
        one_node = self._group.nodes_per_engine == 1
        sent = send("send_weights", 3 * _COPY_S, plan=plan, address=source_host if one_node else "")
        received = receive("receive_weights", 3 * _COPY_S, plan=plan, address=own_host if one_node else "")
        ray.get([sent, received], timeout=4 * _COPY_S)

    def change_memory(self, held: Memory, wanted: Memory) -> Future[None]:
        def run() -> None:
            missing = wanted - held
            if held - wanted:  # slime's actor can only release everything.
                ray.get(self.leader.release_memory_occupation.remote())
                missing = wanted
            if missing:
                ray.get(self.leader.resume_memory_occupation.remote(tags=sorted(missing)))

        return self._launcher.background(run)

    def join(self) -> None:
        self._group.all_engines[self._span] = self._actors
        self._joined = True

    def stop(self) -> Future[None]:
        self._stopped = True
        if self._joined:  # The framework may already have put a server of its own there.
            current = self._group.all_engines[self._span]
            self._group.all_engines[self._span] = [None if actor in self._actors else actor for actor in current]
        return self._launcher.background(self._shut_down)

    def _shut_down(self) -> None:
        if self._address:
            calls = [actor.shutdown.remote() for actor in self._actors]
            ray.wait(calls, num_returns=len(calls), timeout=_GRACE_S[self._is_megatron])
        self._kill()
        # The replacement needs the GPU memory of the old ranks.
        ray_utils.kill_actors([], ray_utils.local_pids(self._identities), _COMMAND_S)
        RemoteExits(self._identities, self._nodes).wait(_COMMAND_S)

    def _kill(self) -> None:
        created = self._starting_in.all_engines[self._span] if self._starting_in else self._actors
        for actor in filter(None, created):
            ray.kill(actor)


def _whereabouts(actor: Any) -> tuple[str, Identity, str, Link | None]:
    address = f"http://{actor.server_host}:{actor.server_port}"
    server = getattr(actor, "process", None)
    link = None
    if isinstance(server, Server) and actor.node_rank == 0:
        link = _link_to(server, actor.server_host.strip("[]"))
    return address, (ray_utils.own_host(), os.getpid()), ray.get_runtime_context().get_node_id(), link


@functools.cache
def _link_to(server: Server, host: str) -> Link:
    return LinkServer(server, host, 2 * _ENDING_S).link


def _set_router(actor: Any, router_ip: str) -> None:
    """Give an engine actor the router's address, which the framework's `shutdown` needs."""
    actor.router_ip = router_ip


def _consecutive(slots: Sequence[Slot], per_node: int) -> bool:
    starts = [(slot.node, (slot.gpu or 0) - index % per_node) for index, slot in enumerate(slots)]
    return all(start == starts[index - index % per_node] for index, start in enumerate(starts))
