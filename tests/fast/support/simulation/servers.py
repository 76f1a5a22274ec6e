"""Rollout servers, their router and the framework's rollout manager, around the product's `ServerService`."""

import itertools
import random
from types import SimpleNamespace

import httpx

from simulation import kernel
from simulation.kernel import Future
from trainer_hooks.frameworks.servers.states import ALL_MEMORY, Probe

ROUTER = "router", 1
#: slime tries each request this often, once per second.
TRIES = 60


def later(seconds, work):
    future = Future()
    kernel.current.later(seconds, lambda: future.run(work))
    return future


def new_url(servers, number):
    return f"http://server-{number}-{next(servers.serial)}"


class Server:
    """A `ServerProcess`, and its own actor handle. It begins with version 0, and `weights` is None until it gets some."""

    def __init__(self, servers, number, node, *, joined):
        self._servers = servers
        self._node = node
        self.url = new_url(servers, number)
        self.leader = self
        self.joined = joined
        self.killed = False
        self.version = 0
        self.weights = None
        self.memory = ALL_MEMORY
        self.release_memory_occupation = SimpleNamespace(remote=self._release)
        self.resume_memory_occupation = SimpleNamespace(remote=self._resume)
        servers.by_url[self.url] = self

    @property
    def alive(self):
        return self._node.is_up and not self.killed

    def probe(self, with_version):
        return Future().finish(
            Probe("" if self.alive else "it has exited", str(self.version) if with_version else None)
        )

    def can_copy_from(self, source):
        return self._servers.plan.servers_copy

    def copy_from(self, source):
        def copy():
            if not (self.alive and source.alive):
                raise ConnectionError("a server died in the copy")
            self.version = source.version
            self.weights = source.weights

        return later(kernel.current.rng.uniform(1, 8), copy)

    def change_memory(self, held, wanted):
        return later(1.0, lambda: self._hold(wanted))

    def _release(self, tags=ALL_MEMORY):
        return Future().finish(self._hold(self.memory - frozenset(tags)))

    def _resume(self, tags=ALL_MEMORY):
        return Future().finish(self._hold(self.memory | frozenset(tags)))

    def _hold(self, memory):
        self.memory = memory
        if "weights" not in memory:
            self.weights = None

    def join(self):
        self.joined = True

    def stop(self):
        self.joined = False
        self.killed = True
        return Future().finish()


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
        nodes = [placement.places[first + offset][0] for offset in self.engine_gpu_offsets]
        self.processes = [Server(self, number, node, joined=True) for number, node in enumerate(nodes)]
        self.positions = [(SimpleNamespace(needs_offload=colocate), None)] * plan.servers
        self.worker_types = {}
        self.router = Router()
        self.router.workers = {server.url for server in self.processes}

    def find(self, number):
        return self.processes[number] if self.processes[number].joined else None

    def start(self, number, slots):
        world = self.world
        world.violate_if(
            self.plan.options["colocate"] and world.trainer_has_gpus, "a server starts on the trainer's GPUs"
        )
        node = next(node for node in world.cluster.machines if node.id == slots[0].node)
        self.processes[number] = server = Server(self, number, node, joined=False)

        def start():
            if world.storage.has("outage") or not server.alive:
                raise OSError("the server could not start")

        return server, later(self.plan.start_s, start)


class Manager:
    """The framework's rollout manager. The product's mixin goes in front of it."""

    def __init__(self, args, world):
        self.args = args
        self.world = world
        self.servers = {"policy": world.servers}
        self._health_monitors = []

    def _get_updatable_server(self):
        return self.servers["policy"]

    def health_monitoring_pause(self):
        pass

    def dispose(self):
        pass

    def generate(self, rollout_id):
        return self._get_rollout_data(rollout_id)

    def _get_rollout_data(self, rollout_id):
        weights = self.world.plan.weights_after(rollout_id - 1)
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
        kernel.sleep(rng.uniform(0, self.world.generate_s))
        for _ in range(TRIES):
            while self._service._holds(supervisor) or (router.paused_until > kernel.now() and not router.killed):
                kernel.sleep(3.0)
            if url not in router.workers and router.workers:
                url = rng.choice(sorted(router.workers))
            server = servers.by_url[url] if url in router.workers and not router.killed else None
            if server is not None and server.alive:
                self.world.violate_if(
                    server.weights != weights, "a request reaches a server without the current weights"
                )
                kernel.sleep(self.world.plan.generate_s)
                if server.alive and not router.killed:
                    return SimpleNamespace(weight_versions=[server.version], response_length=1)
            kernel.sleep(1.0)
        raise httpx.ConnectError(f"a request failed {TRIES} times")
