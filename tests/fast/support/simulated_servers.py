"""Servers and a router on a virtual clock, for the real `ServerSupervisor`."""

import heapq
import itertools
import random
from concurrent.futures import Future

from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.restarts import RestartPolicy
from trainer_hooks.frameworks.slime.servers.states import ALL_MEMORY, START_FAILED, Probe
from trainer_hooks.frameworks.slime.servers.supervisor import ServerSupervisor

START_TIMEOUT_S = 300.0


class SimulatedServer:
    def __init__(self, world, number, joined):
        self.world = world
        self.number = number
        self.joined = joined
        self.url = f"http://server-{next(world.serial)}"
        self.alive = True
        self.silent_until = 0.0
        self.version = 0
        self.memory = ALL_MEMORY
        world.by_url[self.url] = self

    def probe(self, with_version):
        if self.alive and self.joined and self.world.computes_nan(self):
            self.alive = False
            return self.world.later(0.3, lambda: Probe("its logits are not finite", non_finite=True))
        silent = self.world.now < self.silent_until
        seen = Probe("" if self.alive else "it has exited", str(self.version) if with_version else None, silent)
        return self.world.later(0.3, lambda: seen)

    def can_copy_from(self, source):
        return self.world.copies

    def copy_from(self, source):
        def copy():
            if not (self.alive and source.alive) or self.world.happens("copy fails"):
                raise RuntimeError("the copy failed")
            if not source.memory == self.memory == ALL_MEMORY:
                self.world.violate("a copy without GPU memory")
            self.version = source.version

        return self.world.later(5.0, copy)

    def change_memory(self, held, wanted):
        def change():
            self.memory = wanted
            self.version = 0

        return self.world.later(2.0, change)

    def join(self):
        self.joined = True

    def stop(self):
        self.joined = False
        return self.world.later(1.0, lambda: setattr(self, "alive", False))


class SimulatedRouter:
    """Applies changes late or never, as sglang-router may. While it is paused, calls time out."""

    restartable = True

    def __init__(self, world):
        self.world = world
        self.workers = set()
        self.alive = True
        self.paused_until = 0.0
        self.starts = 1

    def exited(self):
        return not self.alive

    def restart(self):
        self.workers = set()
        self.alive = True
        self.paused_until = self.world.now + 3.0
        self.starts += 1

    def change(self, add, remove):
        workers = self.workers

        def answer():
            if not self.alive or self.world.now < self.paused_until:
                raise TimeoutError
            if not self.world.happens("change is lost"):
                self.world.later(0.5, lambda: (workers.update(add), workers.difference_update(remove)))
            return set(self.workers)

        return self.world.later(0.1, answer)


class ServerWorld:
    """It is the supervisor's launcher, and plays the framework. `odds` has the probability of each kind of mishap."""

    def __init__(self, count=2, colocated=False, copies=True, max_restarts=5, seed=0, restarts=True):
        self.now = 0.0
        self.random = random.Random(seed)
        self.serial = itertools.count()
        self.colocated = colocated
        self.copies = copies
        self.odds = {}
        self.computes_nan = lambda server: False
        self.violations = []
        self.by_url = {}
        self.version = 0
        self.training = False
        self._timers = []
        self.processes = [SimulatedServer(self, number, joined=True) for number in range(count)]
        self.router = SimulatedRouter(self)
        self.router.workers = {process.url for process in self.processes}
        policy = RestartPolicy(max_restarts=max_restarts) if restarts else None
        self.supervisor = ServerSupervisor(
            self, self.router, [colocated] * count, policy, START_TIMEOUT_S, lambda: self.now
        )
        self.places = {number: [Slot(None, number, "node", gpu=number)] for number in range(count)}
        self.supervisor.follow_hardware(self.places)

    def find(self, number):
        return self.processes[number] if self.processes[number].joined else None

    def start(self, number, slots):
        if self.colocated and self.training:
            self.violate("a server starts on the trainer's GPUs")
        self.processes[number] = process = SimulatedServer(self, number, joined=False)
        if self.happens("start hangs"):
            return process, Future()

        def start():
            if self.happens("start fails") or not process.alive:
                raise RuntimeError("the model directory is missing")

        return process, self.later(10.0, start)

    def happens(self, mishap):
        return self.random.random() < self.odds.get(mishap, 0.0)

    def violate(self, rule):
        self.violations.append(f"{self.now:.1f} s: {rule}")

    def later(self, longest_s, work):
        future = Future()
        due = self.now + self.random.uniform(0.5, 1.0) * longest_s
        heapq.heappush(self._timers, (due, next(self.serial), work, future))
        return future

    def tick(self):
        self.now += 0.25
        while self._timers and self._timers[0][0] <= self.now:
            *_, work, future = heapq.heappop(self._timers)
            try:
                future.set_result(work())
            except (RuntimeError, TimeoutError) as error:
                future.set_exception(error)
        self.supervisor.reconcile()

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self.tick()

    def until(self, condition, limit_s=4 * START_TIMEOUT_S):
        deadline = self.now + limit_s
        while not condition():
            assert self.now < deadline, f"still waiting after {limit_s} s: {self.supervisor.servers}"
            self.tick()

    def members(self):
        return [process for process in self.processes if process.joined]

    def reachable(self):
        """Return the live servers to which the router sends requests."""
        listed = [self.by_url[url] for url in self.router.workers if url in self.by_url]
        return [process for process in listed if process.alive and self.router.alive]

    def update(self, same_version=False, wait_for_all=False):
        """Send weights as a driver does, and return whether a server was left to take them."""
        supervisor = self.supervisor
        while True:
            supervisor.begin_update()
            self.until(lambda: supervisor.observed)
            self.until(lambda: supervisor.failure or supervisor.admit(wait_for_all))
            if not (members := self.members()):
                return False
            self.run(1.0)
            if all(process.alive for process in members):
                break
        self.version += not same_version
        for process in members:
            process.version = self.version
        supervisor.end_update(self.version)
        return True

    def set_memory(self, memory):
        if not self.colocated:
            return
        self.supervisor.set_memory(frozenset(memory), offloaded=not memory)
        if not memory:
            self.until(lambda: self.supervisor.memory_settled)
        for process in self.members():
            process.memory = frozenset(memory)
        self.training = not memory

    def events(self):
        return [(event.kind, event.number) for event in self.supervisor.events if event.kind != START_FAILED]
