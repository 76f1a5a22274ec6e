"""Ray for the simulation: nodes, placement groups, actors and tasks."""

import functools
import itertools
import math
from collections import deque
from types import SimpleNamespace

from ray.exceptions import ActorDiedError, ActorUnavailableError, GetTimeoutError, NodeDiedError

from simulation import kernel
from simulation.kernel import Future, Process

#: The faults in which two nodes cannot reach each other, while both reach all others.
CUT_PAIRS = "cells_cut", "server_cut"
#: All network partitions. In the last, one node cannot reach a random subset of the others.
CUTS = *CUT_PAIRS, "node_partitioned"
ID_DIGITS = 56


def are_cut(nodes):
    """Return whether two of these nodes cannot reach each other."""
    return any(node.has(*CUTS) and not node.cut_from.isdisjoint(nodes) for node in nodes)


class Node:
    def __init__(self, number, gpus):
        self.id = f"{number + 1:0{ID_DIGITS}x}"
        self.address = f"node-{number}"
        self.gpus = gpus
        self.is_up = True
        #: Ray notices the loss of a node only after a while.
        self.is_listed = True
        self.reserved = set()
        #: The kind of fault of each faulty GPU.
        self.faulty = {}
        #: Until when each fault of the whole node lasts, by kind.
        self.faults = {}
        self.cut_from = set()
        #: The processes that have not exited, by pid.
        self.workers = {}
        self._repaired_gpus = set()
        self._repaired_faults = set()

    def repair(self):
        self._repaired_gpus.update(self.faulty)
        self._repaired_faults.update(self.faults)
        self.faulty.clear()
        self.faults.clear()
        self.cut_from.clear()

    def was_faulty(self, gpu):
        return gpu in self.faulty or gpu in self._repaired_gpus

    @property
    def past_faults(self):
        """The kinds of all faults that the whole node has ever had."""
        return self._repaired_faults.union(self.faults)

    def has(self, *kinds, within_s=0.0):
        return bool(self.faults) and any(self.faults.get(kind, -1e9) > kernel.now() - within_s for kind in kinds)


class PlacementGroup:
    def __init__(self, number, bundles, strategy):
        self.id = number
        self.bundle_specs = bundles
        self.strategy = strategy
        #: (node, GPU index) by bundle.
        self.places = {}
        self.is_due = False
        #: The nodes that Ray prefers among equal ones, until it has placed the group.
        self.preferred = []
        #: The ID of the node that a label selector requires, or None.
        self.node_id = None


class Worker(Process):
    """A process on a node, and the handle of the actor in it.

    Attributes:
        exit_s: How long the process keeps its GPU after it was killed.
        stuck_until: It cannot exit before then.
        late_until: Replies are held back until then.
        resets: How many of the next calls end with a broken connection, although they run.
    """

    def __init__(self, cluster, node, gpu=None):
        super().__init__()
        self.cluster = cluster
        self.node = node
        self.gpu = gpu
        self.pid = next(cluster.numbers)
        self.actor = None
        self.exit_s = 0.0
        self.stuck_until = 0.0
        self.late_until = 0.0
        self.resets = 0
        self.was_unreachable = False
        self.has_crashed = False
        self.exited = Future()
        self._death = None
        self._pending = {}
        self._in_order = deque()
        node.workers[self.pid] = self
        if not node.is_up:
            self.dead = True
            if not node.is_listed:
                self.report_death()

    def __getattr__(self, name):
        method = getattr(self.actor, name)
        concurrent = hasattr(method, "__ray_concurrency_group__")
        handle = SimpleNamespace(remote=functools.partial(self.call, method, concurrent))
        setattr(self, name, handle)
        return handle

    def call(self, method, concurrent, /, *args, **kwargs):
        reply = Future()
        now = kernel.current.now
        if self._death is not None:
            return reply.finish(error=self._death)
        if method.__name__ == "beat" and not (
            self.dead or self.resets or max(self.paused_until, self.late_until) > now
        ):
            return reply.finish(method())  # Most calls are heartbeats, which need no thread.
        self._pending[reply] = None
        if self.resets:
            self.resets -= 1
            reply.finish(error=ActorUnavailableError("the connection was reset", None))
        work = functools.partial(self._answer, reply, method, args, kwargs)
        if concurrent:
            kernel.current.spawn(work, self)
        else:
            self._in_order.append(work)
            if len(self._in_order) == 1:
                kernel.current.spawn(self._serve_in_order, self)
        return reply

    def _serve_in_order(self):
        while self._in_order:
            self._in_order[0]()
            self._in_order.popleft()

    def _answer(self, reply, method, args, kwargs):
        outcome = Future()
        outcome.run(method, *args, **kwargs)

        def send():
            self._pending.pop(reply, None)
            reply.finish(outcome.value, outcome.error)

        if self.late_until > kernel.current.now:
            kernel.current.later(self.late_until - kernel.current.now, send)
        else:
            send()

    def kill(self):
        if not self.dead:
            self.dead = True
            self.exit_s = max(self.exit_s, self.stuck_until - kernel.now())
            kernel.current.later(self.exit_s, self.exit)
        self.report_death()

    def exit(self):
        self.node.workers.pop(self.pid, None)
        self.exited.finish()

    def break_connections(self):
        for reply in self._pending:
            reply.finish(error=ActorUnavailableError("the connection was reset", None))

    def report_death(self, error=None):
        if error is None:
            error = ActorDiedError()
            # The simulated actor table maps this to the node. A process that has exited earlier keeps its own cause.
            error.actor_id = None if self.node.is_listed else self.node.id
        self._death = self._death or error
        for reply in self._pending:
            reply.finish(error=self._death)
        self._pending.clear()


class Cluster:
    """Its methods with Ray's names replace Ray's functions. `on_kill` sees each actor that the driver kills."""

    def __init__(self, nodes, gpus_per_node, on_kill):
        self.numbers = itertools.count(1)
        self.machines = []
        self._gpus_per_node = gpus_per_node
        self._on_kill = on_kill
        self._groups = []
        for _ in range(nodes):
            self.add_node()

    def add_node(self):
        self.machines.append(Node(len(self.machines), self._gpus_per_node))
        self._place()

    def lose_node(self, node, notice_s):
        def notice():
            node.is_listed = False
            for worker in list(node.workers.values()):
                worker.report_death(NodeDiedError("the node died") if worker.actor is None else None)
            for group in self._groups:
                group.places = {bundle: place for bundle, place in group.places.items() if place[0] is not node}
            self._place()

        node.is_up = False
        for worker in node.workers.values():
            worker.dead = True
        kernel.current.later(notice_s, notice)

    def end_job(self):
        """Free everything, as Ray does when a driver exits."""
        for group in list(self._groups):
            self.remove_placement_group(group)
        for node in self.machines:
            for worker in list(node.workers.values()):
                worker.kill()
                worker.exit()

    def _place(self):
        """Place the missing bundles of each group, all at once."""
        for group in (group for group in self._groups if group.is_due):
            missing = [bundle for bundle in range(len(group.bundle_specs)) if bundle not in group.places]
            listed = [node for node in self.machines if node.is_listed] if missing else []
            listed = [node for node in listed if group.node_id in (None, node.id)]
            listed.sort(key=lambda node: group.preferred.index(node) if node in group.preferred else math.inf)
            if group.strategy == "STRICT_PACK":  # Ray takes the node with the most room.
                listed = sorted(listed, key=lambda node: len(node.reserved))[:1]
            free = [(node, gpu) for node in listed for gpu in range(node.gpus) if gpu not in node.reserved]
            if len(free) >= len(missing):
                # The frameworks sort their bundles by node and GPU.
                chosen = sorted(free[: len(missing)], key=lambda place: (place[0].id, place[1]))
                for bundle, (node, gpu) in zip(missing, chosen, strict=True):
                    group.places[bundle] = node, gpu
                    node.reserved.add(gpu)
                group.preferred = []

    def _request(self, gpus, strategy):
        self._groups.append(group := PlacementGroup(next(self.numbers), [{"GPU": 1}] * gpus, strategy))
        return group

    def _begin_placing(self, group):
        group.is_due = True
        self._place()

    def reserve_for_framework(self, gpus, rng=None):
        """Request the framework's placement group. Among equal nodes, Ray chooses at random, here with `rng`."""
        group = self._request(gpus, "PACK")
        group.preferred = rng.sample(self.machines, len(self.machines)) if rng else []
        self._begin_placing(group)
        return group

    def placement_group(self, bundles, strategy, selectors):
        """As in Ray, a request is not placed at once. A bundle of several GPUs counts as one bundle for each."""
        group = self._request(sum(bundle["GPU"] for bundle in bundles), strategy)
        for selector in selectors or ():
            group.node_id = selector["ray.io/node-id"]
        kernel.current.later(1.0, lambda: self._begin_placing(group))
        return group

    def remove_placement_group(self, group):
        self._groups.remove(group)
        for node, gpu in group.places.values():
            node.reserved.discard(gpu)
        self._place()  # Ray gives these GPUs to the groups that wait.

    def placement_group_table(self, group):
        return {
            "bundles_to_node_id": {bundle: node.id for bundle, (node, _) in group.places.items()},
            "state": "CREATED" if len(group.places) == len(group.bundle_specs) else "PENDING",
        }

    def nodes(self):
        return [
            dict(NodeID=node.id, NodeManagerAddress=node.address, Alive=node.is_listed, Resources={"GPU": node.gpus})
            for node in self.machines
        ]

    def available_resources_per_node(self):
        return {node.id: {"GPU": node.gpus - len(node.reserved)} for node in self.machines if node.is_listed}

    def kill(self, worker, no_restart=True):
        self._on_kill(worker)
        worker.kill()

    def remote(self, scheduling_strategy, **_):
        def run(function, *args):
            if hasattr(scheduling_strategy, "node_id"):
                place = next(node for node in self.machines if node.id == scheduling_strategy.node_id), None
            else:
                place = scheduling_strategy.placement_group.places[scheduling_strategy.placement_group_bundle_index]
            worker = Worker(self, *place)
            return worker.call(function, True, *args)

        return lambda function: SimpleNamespace(remote=functools.partial(run, function))


def get(references, timeout=None):
    if not isinstance(references, list):
        return get([references], timeout)[0]
    deadline = None if timeout is None else kernel.now() + timeout
    # Ray raises the first error without waiting for the other calls.
    while pending := [one for one in references if not one.is_done]:
        if any(one.error for one in references):
            break
        if deadline is not None and kernel.now() >= deadline:
            raise GetTimeoutError("the calls have not finished")
        kernel.current.block([one.waiters for one in pending], None if deadline is None else deadline - kernel.now())
    for one in references:
        if one.error is not None:
            raise one.error
    return [one.value for one in references]


def wait(references, num_returns=1, timeout=None):
    deadline = None if timeout is None else kernel.now() + timeout
    while True:
        done = [one for one in references if one.is_done]
        pending = [one for one in references if not one.is_done]
        if len(done) >= num_returns or (deadline is not None and kernel.now() >= deadline):
            return done[:num_returns], done[num_returns:] + pending
        awaited = pending[:1] if num_returns == len(references) else pending
        kernel.current.block([one.waiters for one in awaited], None if deadline is None else deadline - kernel.now())


def put(value):
    return Future().finish(value)


def get_gpu_ids():
    return [kernel.current.task.process.gpu]


def kill_actors(actors, pids, timeout_s):
    """Replaces the function that signals real processes. A task passes `pids` on its own node."""
    for actor in actors:
        actor.cluster.kill(actor)
    if not pids:
        return
    workers = kernel.current.task.process.node.workers
    exits = [workers[pid].exited for pid in pids if pid in workers]
    if wait(exits, len(exits), timeout_s)[1]:
        raise TimeoutError(f"processes {pids} are still there")
