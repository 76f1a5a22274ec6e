"""Rollout servers, their router and the framework's rollout manager, around the product's `ServerService`.

As with the README's command, neither the framework nor its router checks the servers' health.
"""

import itertools
import math
import random
from types import SimpleNamespace

import httpx
from ray.exceptions import ActorDiedError, RayActorError, RayError

from megatron_rollout.serve.args import WATCHDOG_S
from simulation import kernel
from simulation.cluster import are_cut
from simulation.defaults import launcher_defaults
from simulation.kernel import Future
from simulation.memory import check_gpu
from trainer_hooks.frameworks.slime.servers.states import ALL_MEMORY, Probe, ServerState

ROUTER = "router", 1
#: slime tries each request this often, once per second.
TRIES = 60
#: Seconds that a server's watchdog takes for the stacks and the kill.
_WATCHDOG_EXIT_S = 1.5
#: Seconds after which Ray takes a silent node for dead.
_NOTICE_S = 64.0
#: Seconds from a server's first non-finite sample until it has tried its fixed prompts and exited.
_NAN_EXIT_S = 5.0
#: Seconds for which a server that has lost an update may still get requests.
_STALE_S = 20.0


def later(seconds, work):
    future = Future()
    kernel.current.later(seconds, lambda: future.run(work))
    return future


def new_url(servers, number):
    return f"http://server-{number}-{next(servers.serial)}"


class Server:
    """A `ServerProcess`, and its own actor handle. It begins with version 0, and `weights` is None until it gets some.

    Attributes:
        hangs: Whether it answers no call and no request, with its port open.
        is_frozen: Whether it does not even answer a ping, as after SIGSTOP.
        is_silent: Whether it has died in a weight update without closing a connection.
        computes_nan: Whether it fails every request.
        is_stale: Whether it has lost an update without a word, or has copied from a server that did.
    """

    def __init__(self, servers, number, node, gpu, *, joined):
        self._servers = servers
        self.number = number
        self.node = node
        self.gpu = gpu
        self.url = new_url(servers, number)
        self.leader = self
        self.joined = joined
        self.killed = False
        self.hangs = False
        self.is_frozen = False
        self.is_silent = False
        self.computes_nan = False
        self._exits_for_nan = False
        #: The calls that it will never answer, and the threads of its requests.
        self._unanswered = []
        self._requests = []
        self.loses_update = False
        self.is_stale = False
        self.first_stale_request = math.inf
        self.exited = Future()
        self.version = 0
        self.weights = None
        self.memory = ALL_MEMORY
        self.release_memory_occupation = SimpleNamespace(remote=self._release)
        self.resume_memory_occupation = SimpleNamespace(remote=self._resume)
        self.is_connected = False
        self.is_paused = False
        self.destroy_weights_update_group = SimpleNamespace(remote=lambda name: self._clear("is_connected"))
        self.update_weights_from_distributed = SimpleNamespace(remote=self._take_bucket)
        self.continue_generation = SimpleNamespace(remote=lambda: self._clear("is_paused", "resume"))
        self._actor_id = SimpleNamespace(hex=lambda: self.url)
        servers.by_url[self.url] = self
        servers.world.rules.note_start(("rollout", number), [(node.id, gpu)])

    @property
    def alive(self):
        return self.node.is_up and not self.killed

    @property
    def cannot_start(self):
        return self.node.faulty.get(self.gpu) == "cuda_error" or self.node.has("server_starts_fail")

    @property
    def accepts_weights(self):
        return self.alive and not self.hangs and not self.node.has("server_rejects")

    def hang(self):
        """Hang in a step, which the server's own watchdog ends."""
        self.hangs = True
        kernel.current.later(self._servers.watchdog_s, lambda: self.is_frozen or self.exit())

    def freeze(self):
        self.hangs = True
        self.is_frozen = True

    def exit(self):
        self.killed = True
        for call in self._unanswered:
            call.finish(error=ActorDiedError())
        kernel.current.wake(self._requests)

    def begin_command(self, step):
        """Hang if a fault waits for this step. The watchdog counts neither a start nor a command."""
        if step and self._servers.hangs_in == step:
            self._servers.hangs_in = ""
            self._servers.on_hang()
            self.hangs = True
        if step == "update" and self._servers.goes_silent:
            self._servers.goes_silent = False
            self.is_silent = True
            self.freeze()
            kernel.current.later(self._servers.notice_s, self.exit)

    def answer(self, seconds=0.0, work=lambda: None, step=""):
        """Return the future of a call."""
        self.begin_command(step)
        if self.hangs:
            self._unanswered.append(call := Future())
            return call if self.alive else call.finish(error=ActorDiedError())
        return later(seconds, work) if seconds else Future().finish(work())

    def generate(self, seconds):
        """Return whether a request succeeds. The clients have no timeout."""
        self._require_memory(ALL_MEMORY, "gets a request")
        if self.computes_nan:
            self._exits_for_nan = True
            kernel.current.later(_NAN_EXIT_S, self.exit)
            return False
        self._servers.on_request(self)
        kernel.current.wait_until(lambda: not self.alive, [self._requests], seconds)
        while self.hangs and self.alive:
            kernel.current.block([self._requests], 30.0)
        return self.alive and (not self.computes_nan or self.generate(0.0))

    def _take_bucket(self):
        """Return the reply that a sender can see during its broadcast, which is an error or none at all."""
        is_refused = self.node.has("server_rejects") or (self.killed and not self.is_silent)
        return Future().finish(error=RayError("the server has not taken the bucket")) if is_refused else Future()

    def _clear(self, flag, step=""):
        return self.answer(work=lambda: setattr(self, flag, False), step=step)

    def receive(self, version, weights):
        self._require_memory({"weights"}, "gets weights")
        self._servers.world.rules.check_version(version, weights)
        # The supervisor judges no server by its version before it has seen a right one.
        if self.loses_update and self._servers.world.supervisor.reports_versions and version != self.version:
            self.loses_update = False
            self.is_stale = True
        elif not self.is_stale:
            self.version = version
            self.weights = weights

    def probe(self, with_version):
        version = str(self.version) if with_version and not self.hangs else None
        if not self.alive:
            return Future().finish(Probe("it has exited", non_finite=self._exits_for_nan))
        return Future().finish(Probe(version=version, silent=self.is_frozen))

    def can_copy_from(self, source):
        return self._servers.plan.servers_copy

    def copy_from(self, source):
        def copy():
            if not (self.alive and source.alive) or source.hangs or are_cut({self.node, source.node}):
                raise ConnectionError("a server failed in the copy")
            for server in (self, source):
                server._require_memory({"weights"}, "copies weights")
            self.version = source.version
            self.weights = source.weights
            self.is_stale = source.is_stale

        if self.node.has("server_copies_hang"):
            self.hangs = True
        return self.answer(kernel.current.rng.uniform(1, 8), copy, "copy")

    def change_memory(self, held, wanted):
        def change():
            if held - wanted:  # slime's actor can only release everything.
                self._hold(frozenset())
            self._hold(wanted)

        return self.answer(1.0, change, "memory")

    def _release(self, tags=ALL_MEMORY):
        return self.answer(self._servers.offload_s(), lambda: self._hold(self.memory - frozenset(tags)), "offload")

    def _resume(self, tags=ALL_MEMORY):
        return self.answer(self._servers.offload_s(), lambda: self._hold(self.memory | frozenset(tags)), "onload")

    def _hold(self, memory):
        self.memory = memory
        if "weights" not in memory:
            self.weights = None
        check_gpu(self._servers.world, self.node, self.gpu)

    def _require_memory(self, tags, action):
        """SGLang crashes if it touches memory that it has released."""
        missing = sorted(tags - self.memory)
        self._servers.world.violate_if(
            missing and self.alive and not self.hangs, f"a server {action} without {missing}"
        )

    def examine(self, cause):
        return Probe(cause, non_finite=self._exits_for_nan)

    def join(self):
        self.joined = True

    def stop(self):
        self._servers.world.rules.check_server_stop(self)
        if self._servers.world.supervisor.servers[self.number].state is ServerState.STARTING:
            self._servers.world.stalls.note_failed_start()
        self.joined = False
        self.exit()
        kernel.current.later(kernel.current.rng.uniform(0, 4), self.exited.finish)
        return self.exited


class Router:
    """A `RouterControl`. Like sglang-router, it applies changes after it has answered."""

    restartable = True

    def __init__(self):
        self.workers = set()
        self.killed = False
        self.paused_until = 0.0
        self.loses_changes_until = 0.0

    def exited(self):
        return self.killed

    def restart(self):
        self.workers = set()
        self.killed = False
        self.paused_until = kernel.now() + 3.0

    def change(self, add, remove):
        workers = self.workers
        if self.killed or self.paused_until > kernel.now():
            future = Future()
            kernel.current.later(5.0, lambda: future.finish(error=TimeoutError()))
            return future
        if (add or remove) and self.loses_changes_until <= kernel.now():
            kernel.current.later(0.5, lambda: (workers.update(add), workers.difference_update(remove)))
        return Future().finish(set(workers))


class Servers:
    """A `ServerLauncher`, and the framework's model with its one group of servers."""

    router_ip, router_port = ROUTER

    def __init__(self, world, placement):
        self.world = world
        self.plan = plan = world.plan
        self.serial = itertools.count()
        self.by_url = {}
        colocate = plan.options["colocate"]
        self.engine_gpu_counts = [1] * plan.servers
        self.engine_gpu_offsets = [number * (plan.cell_size if colocate else 1) for number in range(plan.servers)]
        first = 0 if colocate else plan.cells * plan.cell_size
        places = [placement.places[first + offset] for offset in self.engine_gpu_offsets]
        self.processes = [Server(self, number, *place, joined=True) for number, place in enumerate(places)]
        #: The start or the command in which the next server hangs.
        self.hangs_in = ""
        #: Whether the next server that receives weights goes silent.
        self.goes_silent = False
        self.had_nan = False
        #: Whether the driver has killed the rollout manager, and the servers with it.
        self.have_ended = False
        shortening = launcher_defaults()["cross_cell_timeout"] / plan.args(world.storage).cross_cell_timeout
        self.watchdog_s = WATCHDOG_S / shortening + _WATCHDOG_EXIT_S
        self.notice_s = _NOTICE_S / shortening
        self.positions = [(SimpleNamespace(needs_offload=colocate), None)] * plan.servers
        self.worker_types = {}
        self.router = Router()
        self.router.workers = {server.url for server in self.processes}

    def start_in_framework(self):
        """Do the framework's own first start, which needs every server, in the constructor of its rollout manager."""
        failed = [server for server in self.processes if server.cannot_start]
        if not failed and (failed := [server for server in self.processes if server.node.has("server_starts_hang")]):
            kernel.sleep(self.plan.args(self.world.storage).cell_start_timeout)
        if failed:
            text = (
                f"ray::Engine.init() (actor_id={failed[0].node.id[-32:]})\nRuntimeError: the rollout server has ended"
            )
            raise RayActorError(None, text, actor_init_failed=True)

    def end_with_manager(self):
        self.have_ended = True

    def offload_s(self):
        return 0.0

    def on_hang(self):
        """Hook: a server hangs in the step `hangs_in`."""

    def on_request(self, server):
        """Hook: a server begins to generate."""

    def find(self, number):
        return self.processes[number] if self.processes[number].joined else None

    def start(self, number, slots):
        world = self.world
        world.violate_if(
            self.plan.options["colocate"] and world.trainer_has_gpus, "a server starts on the trainer's GPUs"
        )
        world.violate_if(not self.processes[number].exited.done(), "a server starts before the previous one has exited")
        node = next(node for node in world.cluster.machines if node.id == slots[0].node)
        self.processes[number] = server = Server(self, number, node, slots[0].gpu, joined=False)
        check_gpu(world, node, server.gpu)
        if node.has("server_starts_hang"):
            server.hangs = True

        def start():
            if world.storage.has("outage") or server.cannot_start or not server.alive:
                raise OSError("the server could not start")

        return server, server.answer(world.start_s, start, "start")


class Manager:
    """The framework's rollout manager. The product's mixin goes in front of it."""

    def __init__(self, args, world):
        self.args = args
        self.world = world
        self.servers = {"policy": world.servers}

    def _get_updatable_server(self):
        return self.servers["policy"]

    def dispose(self):
        pass

    def generate(self, rollout_id):
        return self._get_rollout_data(rollout_id)

    def _get_rollout_data(self, rollout_id):
        plan = self.world.plan
        weights = plan.weights_after(rollout_id - 1), plan.weights_after(rollout_id - 1 - plan.overlaps)
        with kernel.Threads() as requests:
            samples = [
                requests.submit(self._request, random.Random(100 * rollout_id + one), weights) for one in range(2)
            ]
        return [sample.result() for sample in samples], {}

    def _request(self, rng, weights):
        """Generate one sample. As with the router's cache-aware policy, a retry goes to the same URL if it is listed."""
        servers = self.world.servers
        router = servers.router
        supervisor = self._service._supervisors[ROUTER]
        url = None
        kernel.sleep(rng.uniform(0, 5.0 if self.world.plan.watched_s else self.world.generate_s))
        for _ in range(TRIES):
            while self._service._holds(supervisor) or (router.paused_until > kernel.now() and not router.killed):
                kernel.sleep(3.0)
            if url not in router.workers and router.workers:
                url = rng.choice(sorted(router.workers))
            server = servers.by_url[url] if url in router.workers and not router.killed else None
            if server is not None and server.alive and server.is_stale:  # Its sample would be masked.
                server.first_stale_request = min(server.first_stale_request, kernel.now())
                is_late = kernel.now() > server.first_stale_request + _STALE_S and server.joined
                self.world.violate_if(is_late, "a server that has lost an update stays in service")
            elif server is not None and server.alive:
                is_current = server.weights in weights or server.hangs
                self.world.violate_if(not is_current, "a request reaches a server without the current weights")
                version = server.version
                if server.generate(self.world.plan.generate_s) and not router.killed:
                    return SimpleNamespace(weight_versions=[version], response_length=1, loss_mask=None)
            kernel.sleep(1.0)
        raise httpx.ConnectError(f"a request failed {TRIES} times")
