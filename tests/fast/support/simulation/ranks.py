"""A framework's trainer for the simulation: real `CellRank`s and `FrameworkCells` around a model that is one number."""

import contextlib
import itertools
from collections import Counter, defaultdict

import ray
from ray.exceptions import ActorDiedError, RayTaskError

from simulation import cluster, kernel
from simulation.storage import TRACKER, InjectedError
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.frameworks.actor_start import RayWithThreads
from trainer_hooks.frameworks.servers.updates import UpdatingCells
from trainer_hooks.frameworks.train_actor import CellData

INITIAL_WEIGHTS = 1


def gradient_of(rollout, rows):
    return sum((1000 * rollout + row + 1) ** 2 for row in rows)


def stepped(weights, gradient):
    """Return the weights after a step. A lost, repeated or reordered sample or step gives another number."""
    return (weights * 1_000_003 + gradient) % (1 << 61)


class Meeting:
    """One collective operation."""

    def __init__(self):
        self.values = []
        self.waiters = []

    def join(self, value, size):
        self.values.append(value)
        if len(self.values) == size:
            kernel.current.wake(self.waiters)


class Link:
    """Replaces `CrossCellGroup`. As with NCCL, a dead peer blocks an operation until it is aborted or times out."""

    def __init__(self, role, megatron_rank, *, timeouts, progress, **_):
        self._meetings = kernel.current.task.process.actor.cell_state.meetings_of_run
        self._name = role, megatron_rank
        self._timeouts = timeouts
        self._progress = progress
        self._number = -1
        self._aborted = -1
        self._abort_waiters = []
        self.world = 0
        self.waiting = False

    def configure(self, store, number, rank, world):
        self._number = number
        self._operations = itertools.count()
        self.world = world
        self.exchange(0, self._timeouts.configure_s)

    def all_reduce(self, tensors):
        (tensor,) = tensors
        tensor[0] = sum(self.exchange(tensor[0], self._timeouts.attempt_s))
        self._progress()

    def exchange(self, value, timeout_s):
        self.check()
        meeting = self._meetings[self._name, self._number, next(self._operations)]
        meeting.join(value, self.world)
        self.waiting = True
        ended = kernel.current.wait_until(
            lambda: len(meeting.values) == self.world or self._number <= self._aborted,
            [meeting.waiters, self._abort_waiters],
            timeout_s,
        )
        self.waiting = False
        if not ended:
            self._aborted = self._number
        self.check()
        return meeting.values

    def check(self):
        if not self.world or self._number <= self._aborted:
            raise GroupError(f"{self._name}: the group has ended")

    def abort(self, reason, through):
        self._aborted = max(self._aborted, through)
        kernel.current.wake(self._abort_waiters)

    def close(self):
        self.world = 0


def send_state(link, peer, state):
    kernel.current.task.process.actor.work(2.0)
    link.exchange(state, link._timeouts.transfer_stall_s)
    return 8


def receive_state(link, peer, load, **_):
    load(next(state for state in link.exchange(None, link._timeouts.transfer_stall_s) if state is not None))
    return 8


class CellState:
    """What the ranks of one incarnation share. `harmed` says whether a fault has touched it."""

    def __init__(self, index, meetings_of_run):
        self.index = index
        self.meetings_of_run = meetings_of_run
        self.meetings = defaultdict(Meeting)
        self.workers = []
        self.harmed = False
        self.slow_until = 0.0

    @property
    def holds_state(self):
        return all(not worker.dead and worker.actor.weights is not None for worker in self.workers)


class Rank(CellRank):
    """Trains, saves and loads in the order of slime's actor."""

    def __init__(self, world, worker, cell_state, rank):
        self.world = world
        self.worker = worker
        self.cell_state = cell_state
        self.rank = rank
        self.weights = None
        self.hangs = False
        self.is_identified = False
        self._collectives = Counter()
        self._unfinalized = None

    @ray.method(concurrency_group="health")
    def identity(self):
        self.is_identified = True
        return self.worker.node.address, self.worker.pid

    def work(self, seconds):
        if self.hangs:
            kernel.sleep(None)
        kernel.sleep(seconds * (0.8 + 0.4 * kernel.current.rng.random()))

    def in_cell(self, scope, value=0):
        """Sum over the cell's ranks. Like a collective of Megatron, it cannot be aborted."""
        size = len(self.cell_state.workers)
        if size == 1:
            return value
        self._collectives[scope] += 1
        meeting = self.cell_state.meetings[scope, self._collectives[scope]]
        meeting.join(value, size)
        kernel.current.wait_until(lambda: len(meeting.values) == size, [meeting.waiters])
        return sum(meeting.values)

    def init(self, args, role):
        world = self.world
        place = args.trainer_cell
        self.args = args
        if self._gpu_fault == "cuda_error":
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        if world.storage.has("outage") or world.storage.has("absent"):
            raise InjectedError("the model directory cannot be read")
        world.check_gpu_is_free(self.worker)
        self.work(world.plan.start_s)
        self.in_cell("start")
        self.join_cells(role, place.index, self.rank, place.timeouts, host="")
        if place.is_replacement:
            return 1
        if args.finetune:
            self.weights = INITIAL_WEIGHTS
            return 0
        if world.storage.has("absent"):
            raise InjectedError("--load cannot be read")
        rollout = (world.storage.save_dir / TRACKER).read_text()
        assert rollout, "the run loads an empty tracker"
        self.weights = world.storage.read_checkpoint(int(rollout), world.plan.cell_size)
        assert self.weights == world.plan.weights_after(int(rollout)), f"the run loads the damaged checkpoint {rollout}"
        return int(rollout) + 1

    @property
    def _gpu_fault(self):
        fault = self.worker.node.faulty.get(self.worker.gpu)
        self.cell_state.harmed |= fault is not None
        return fault

    def state(self):
        return self.weights

    def load_state(self, state):
        self.weights = state

    def weight_fingerprint(self):
        return self.weights

    def parallel_config(self):
        return {"dp_size": self.world.plan.dp}

    def memory_use(self):
        return None

    def exchange_metrics(self, rollout_id, health):
        return {}

    def train_cell(self, number, rollout_id, data, external_data):
        def train():
            with self.phase("train"):
                for index, rows in enumerate(cluster.get(data[0]).boxes):
                    if self.applied is None or (rollout_id, index) > self.applied:
                        self._step(number, (rollout_id, index), rows)

        self.attempt(number, train)

    def _step(self, number, position, rows):
        plan = self.world.plan
        if self._gpu_fault == "cuda_error":
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        for _ in range(4 if self.cell_state.slow_until > kernel.now() else 1):
            self.work(min(15.0, plan.step_s * len(rows) * plan.cells / plan.samples_per_step))
            self.moved()
        self.in_cell(number)
        if self.rank >= plan.cell_size - plan.dp:  # Only the last stage reduces metrics across cells.
            with contextlib.suppress(GroupError):
                self._all_reduce([[0]])
        own = rows[self.rank :: plan.dp] if self.rank < plan.dp else ()
        gradient = [self.in_cell(number, gradient_of(position[0], own))]
        self._nonfinite = self._gpu_fault == "nan"
        if self.in_cell(number, self._nonfinite):
            self.fail(RuntimeError("a gradient is not finite"))
            with contextlib.suppress(GroupError):
                self._all_reduce([gradient])
        self.sum_over_cells([gradient])
        self.commit(position)
        self.work(0.5)
        self.in_cell(number)
        self.weights = stepped(self.weights, gradient[0])
        self.applied = position

    def push(self, version, servers):
        with self.phase("refit"):
            self.work(1.0)
            self.in_cell("refit")
            if not all(server.alive for server in servers):
                # The broadcast fails, or the call to the server's actor. Ray then passes that actor's death on.
                cause = kernel.current.rng.choice((ConnectionError("a server died"), ActorDiedError()))
                raise RayTaskError("push", "", cause, "rank", 1, "").as_instanceof_cause()
            for server in servers:
                server.version = version
                server.weights = self.weights

    def save_model(self, rollout_id, force_sync, keep_checkpoint=False):
        storage = self.world.storage
        weights = self.weights
        with self.phase("save"):
            self._finalize(blocking=True)
            if not keep_checkpoint:
                written = kernel.Threads().submit(
                    storage.write_shard, rollout_id, self.rank, weights, self.world.plan.save_s
                )
                self._unfinalized = rollout_id, written
            if force_sync or not self.args.async_save:
                self._finalize(blocking=True)
            self.work(2.0)  # This stands for --save-hf.

    def finalize_save(self):
        with self.phase("save"):
            self._finalize(blocking=False)

    def _finalize(self, *, blocking):
        if self._unfinalized is None:
            return
        rollout_id, written = self._unfinalized
        if not blocking and self.in_cell("save", not written.done()):
            return
        self._unfinalized = None
        if self.in_cell("save", written.exception() is not None):
            raise InjectedError("a rank could not write its shard")
        if self.rank == 0:
            self.world.storage.finish_checkpoint(rollout_id)
        self.in_cell("save")


class Cells(UpdatingCells):
    """The part of a cell group that each framework supplies."""

    def __init__(self, world, *args):
        super().__init__(*args)
        self._world = world
        self._meetings = defaultdict(Meeting)

    def start_actors(self, index, args, places, made):
        slots = self._places[index]
        state = CellState(index, self._meetings)
        if any(slot.bundle not in slot.group.places for slot in slots):
            raise RuntimeError("its node was lost")
        for rank, slot in enumerate(slots):
            worker = cluster.Worker(self._world.cluster, *slot.group.places[slot.bundle])
            worker.actor = Rank(self._world, worker, state, rank)
            state.workers.append(worker)
            state.harmed |= worker.dead
        self._world.cell_states[index] = state
        made[:] = state.workers
        return RayWithThreads().get([worker.init.remote(args, self.role) for worker in made])

    def _send_weights(self):
        while True:
            self._pool.repair(self.next_rollout)
            self.cells.gather(wait=False)
            servers = [server.handle for server in self._pool.engines() if server.handle is not None]
            sent, _ = self.cells.by_cell(
                self.cells.live[:1],
                lambda _, actor: actor.push.remote(self._version + 1, servers),  # noqa: B023
                self.timeouts.checkpoint_s,
            )
            if sent:
                return
            self._pool.await_death()

    def _check_state(self):
        """The simulated state is one number."""

    def fetch(self, rollout_data_ref):
        return rollout_data_ref

    def build_micro_batches(self, batch, steps, global_batch_sizes, filler):
        boxes = [[row for row in rows if row != filler] for rows in steps]
        return CellData(boxes, [len(rows) for rows in steps], [[0]] * len(steps))
