"""A framework's trainer for the simulation: real `StatefulRank`s and `FrameworkCells` around a model that is one number."""

import contextlib
import errno
import math
from collections import Counter, defaultdict

import ray
import torch
from ray.exceptions import ActorDiedError, RayTaskError

from simulation import cluster, kernel
from simulation.links import Meeting
from simulation.memory import Resident
from simulation.storage import TRACKER, UNREADABLE_MODEL, InjectedError
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.frameworks.batches.cell_data import CellData
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.driver.actor_start import RayWithThreads
from trainer_hooks.frameworks.rank.state import StatefulRank
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard, EngineProxy

INITIAL_WEIGHTS = 1
#: The longest micro-batch, in seconds.
_MICRO_BATCH_S = 15.0
_BUCKET_S = 30.0
_ECC = "CUDA error: uncorrectable ECC error encountered"
_BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
_OCCUPIED = "CUDA out of memory. Tried to allocate 290.00 MiB. Process 4711 has 30.00 GiB memory in use."


def gradient_of(rollout, rows):
    return sum((1000 * rollout + row + 1) ** 2 for row in rows)


def stepped(weights, gradient):
    """Return the weights after a step. A lost, repeated or reordered sample or step gives another number."""
    return (weights * 1_000_003 + gradient) % (1 << 61)


class CellState:
    """What the ranks of one incarnation share. `harmed` says whether a fault has made it unfit to train."""

    def __init__(self, index, meetings_of_run):
        self.index = index
        self.meetings_of_run = meetings_of_run
        self.meetings = defaultdict(Meeting)
        self.workers = []
        self.harmed = False
        #: Makes the error that its processes raise in every step, if they do.
        self.wear = None
        #: The attempt and the rows that a rank has last begun to compute.
        self.computes = None
        self.slow_until = 0.0
        self.silent_since = 0.0
        self.silent_until = -math.inf

    def silence(self, seconds):
        if self.silent_until < kernel.now() - 10.0:  # The driver may see no heartbeat in a shorter gap.
            self.silent_since = kernel.now()
        self.silent_until = max(self.silent_until, kernel.now() + seconds)

    @property
    def places(self):
        return [(worker.node.id, worker.gpu) for worker in self.workers]

    def lies_on(self, *faults, within_s=0.0):
        return any(worker.node.has(*faults, within_s=within_s) for worker in self.workers)

    @property
    def has_faulty_gpu(self):
        return any(worker.gpu in worker.node.faulty for worker in self.workers)

    @property
    def holds_state(self):
        return all(not worker.dead and worker.actor.weights is not None for worker in self.workers)


class Rank(StatefulRank, Resident):
    """Trains, saves, loads and offloads in the order of slime's actor."""

    def __init__(self, world, worker, cell_state, rank):
        self.world = world
        self.worker = worker
        self.cell_state = cell_state
        self.rank = rank
        self.weights = None
        self.hangs = False
        #: The faults that wait for this rank's next step.
        self.mishaps = set()
        self.is_identified = False
        self._has_diverged = False
        self._collectives = Counter()
        self._unfinalized = None
        self._connected = []
        self._has_failed_to_send = False
        self._has_communicator = False
        self._guard = None

    @ray.method(concurrency_group="health")
    def identity(self):
        self.is_identified = True
        return self.worker.node.address, self.worker.pid

    def happens(self, mishap):
        is_due = mishap in self.mishaps
        self.mishaps.discard(mishap)
        self.world.counts[f"{mishap} in a step"] += is_due
        return is_due

    def crash(self):
        self.world.rules.harm(self.cell_state)
        self.worker.has_crashed = True
        self.worker.kill()

    def work(self, seconds):
        if self.hangs:
            kernel.sleep(None)
        jitter = self.world.plan.jitter
        kernel.sleep(seconds * (1 - jitter + 2 * jitter * kernel.current.rng.random()))

    def transfer(self, seconds, check=lambda: None):
        """Spend time in buckets, each of which counts as progress. `check` raises if the transfer was aborted."""
        for _ in range(int(seconds // _BUCKET_S)):
            self.work(_BUCKET_S)
            check()
            self.moved()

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
        first_rollout = self._load(args, role)
        self._offload_if_asked()
        return first_rollout

    def _offload_if_asked(self):
        if self.args.offload_train:
            self.sleep()

    def _load(self, args, role):
        world = self.world
        place = args.trainer_cell
        self.args = args
        self.offloading.defers = False
        if self._gpu_fault == "cuda_error":
            raise RuntimeError(_ECC if self.world.plan.proves_gpu_faults else _BUSY)
        if world.storage.has("outage") or world.storage.has("absent"):
            raise InjectedError(errno.EIO, UNREADABLE_MODEL)
        world.rules.check_gpu_is_free(self.worker)
        self.take_gpu()
        neighbors = self.worker.node.workers.values()
        if any(one.dead and one.gpu == self.worker.gpu and one.stuck_until > kernel.now() for one in neighbors):
            raise torch.OutOfMemoryError(_OCCUPIED)
        if self.worker.node.has("starts_fail") or (
            place.index == world.cannot_start[0] and kernel.now() < world.cannot_start[1]
        ):
            raise RuntimeError("NCCL error: unhandled system error")
        self.hangs |= self.worker.node.has("starts_hang")
        self.work(world.start_s)
        self.in_cell("start")
        self.join_cells(role, place.index, self.rank, place.timeouts, host="")
        if place.is_replacement:
            return 1
        if args.finetune:
            self.weights = INITIAL_WEIGHTS
            return 0
        if world.storage.has("absent"):
            raise InjectedError(errno.EIO, "--load cannot be read")
        assert (world.storage.save_dir / TRACKER).read_text(), "the run loads an empty tracker"
        rollout = loaded_rollout(args)
        if world.storage.is_damaged(rollout):
            raise RuntimeError("PytorchStreamReader failed reading zip archive: failed finding central directory")
        self.weights = world.storage.read_checkpoint(rollout, world.plan.cell_size)
        assert self.weights == world.plan.weights_after(rollout), f"the run loads the damaged checkpoint {rollout}"
        return rollout + 1

    @property
    def _gpu_fault(self):
        fault = self.worker.node.faulty.get(self.worker.gpu)
        self.cell_state.harmed |= fault is not None
        return fault

    def state(self):
        self.require_gpu("reads its state")
        return self.weights, self._unfinished, self.offloading.sleeps_after_heal

    heal_buffers = state

    def load_state(self, state):
        self.require_gpu("loads a state")
        self.weights, self._unfinished, source_sleeps = state
        self.offloading.follow(source_sleeps)

    def weight_fingerprint(self):
        return self.weights + self._has_diverged

    def check_state(self):
        with self._onloaded("check"):
            self.in_cell("check")
            self.load_state(self.state())
            self.world.rules.note_state_check()

    def parallel_config(self):
        return {"dp_size": self.world.plan.dp}

    def memory_use(self):
        return None

    def exchange_metrics(self, rollout_id, health):
        return {}

    def train_cell(self, number, rollout_id, data, external_data):
        def train():
            with self.phase("train"):
                self._unfinished = True
                self.wake_up()
                for index, rows in enumerate(cluster.get(data[0]).boxes):
                    if self.applied is None or (rollout_id, index) > self.applied:
                        self._step(number, (rollout_id, index), rows)
                self._offload_if_asked()
                self._unfinished = False

        with contextlib.suppress(GroupError):
            self.attempt(number, train)

    def _compute(self, rollout, rows):
        plan = self.world.plan
        node = self.worker.node
        if self._gpu_fault == "cuda_error":
            raise RuntimeError(_ECC if self.world.plan.proves_gpu_faults else _BUSY)
        if self.cell_state.wear is not None:
            raise self.cell_state.wear()
        if node.has("occupied"):
            self.world.rules.harm(self.cell_state)
            raise torch.OutOfMemoryError(_OCCUPIED)
        if self.world.bad_input in rows:
            if self.cell_state.computes == (self._attempt, rows):  # A peer began before the fault, and is now stranded.
                self.world.rules.harm(self.cell_state)
            raise ValueError("a sample has no response")
        self.cell_state.computes = self._attempt, rows
        if node.has("steps_hang"):
            self.world.rules.harm(self.cell_state)
            self.hangs = True
        lengths = self.world.batch(rollout)["response_lengths"]
        seconds = plan.step_s * plan.cells * sum(lengths[row] for row in rows) / (100 * plan.samples_per_step)
        seconds *= 4 if self.cell_state.slow_until > kernel.now() or node.has("steps_slow") else 1
        count = math.ceil(seconds / _MICRO_BATCH_S) or 1
        for _ in range(count):
            self.work(seconds / count)
            self.moved()
            if is_doomed := self.world.counts["drivers"] <= self.world.doomed_drivers:  # That fault has not ended.
                self.world.calm_at = max(self.world.calm_at, kernel.now())
            if is_doomed or node.has("steps_crash"):
                self.crash()
                kernel.sleep(None)
            if plan.cell_size == 1:  # Larger cells agree on an early stop through their own store.
                self._group().check()
        if self.rank == 0 and self.world.late_crashes[self.cell]:
            self.world.late_crashes[self.cell] -= 1
            self.crash()
            kernel.sleep(None)
        if node.has("steps_crash_late"):
            self.crash()
            kernel.sleep(None)
        if self.happens("wrong_times"):
            self._compute_began += kernel.current.rng.choice((-1e4, 1e4))

    def _step(self, number, position, rows):
        world = self.world
        plan = world.plan
        self._compute(position[0], rows)
        self.in_cell(number)
        if self.rank >= plan.cell_size - plan.dp:  # Only the last stage reduces metrics across cells.
            with contextlib.suppress(GroupError):
                self._all_reduce([[0]])
        own = rows[self.rank :: plan.dp] if self.rank < plan.dp else ()
        gradient = [self.in_cell(number, gradient_of(position[0], own))]
        self._nonfinite = self._gpu_fault == "nan" or world.bad_row in own or world.nan_row in own
        if self.happens("nan_once"):
            world.rules.harm(self.cell_state)
            self._nonfinite = True
        if self.in_cell(number, self._nonfinite):
            self.fail(FloatingPointError("a gradient is not finite"))
            with contextlib.suppress(GroupError):
                self._all_reduce([gradient])
        self.sum_over_cells([gradient])
        if self.happens("raises"):
            self.fail(InjectedError("a custom loss function has raised"))
        # A divergence lasts for one vote, because a later one may lack the cells that could expose it.
        self._has_diverged = "diverged" in self.mishaps and world.rules.may_diverge(self) and self.happens("diverged")
        if self._has_diverged:
            world.rules.harm(self.cell_state)
        self.commit(position)
        if self.happens("missed_commit"):
            world.rules.harm(self.cell_state)
            raise RuntimeError("the optimizer has failed")
        self.work(0.5)
        self.in_cell(number)
        self.weights = stepped(self.weights + self._has_diverged, gradient[0])
        self.applied = position

    def leave_engines(self):
        self._connected = []

    def _connect(self, servers):
        """Both ends must have left their earlier process group, because its name is reused."""
        if servers == self._connected:
            self.world.violate_if(
                servers and self._has_failed_to_send, "a cell sends over a connection that has failed"
            )
            return
        self.world.violate_if(self._connected, "a cell connects to servers without leaving its earlier ones")
        self._connected = servers
        self._has_failed_to_send = False
        self._has_communicator = False
        for server in servers if self.rank == 0 else ():
            self.world.violate_if(server.is_connected and server.alive, "a server joins a second process group")
            server.is_connected = True

    def push(self, version, servers):
        with self.phase("refit"):
            self._connect(servers)
            for server in servers:
                server.is_paused = True
            self.work(1.0)
            is_refused = bool(servers) and not (self._broadcast(servers) and all(s.accepts_weights for s in servers))
            self.transfer(self.world.plan.update_s if servers and not is_refused else 0.0)
            if self.in_cell("refit", is_refused or bool(servers and self.worker.node.has("server_pushes_fail"))):
                self._has_failed_to_send = True
                # The broadcast fails, or the call to the server's actor. Ray then passes that actor's death on.
                cause = kernel.current.rng.choice((ConnectionError("the broadcast failed"), ActorDiedError()))
                raise RayTaskError("push", "", cause, "rank", 1, "").as_instanceof_cause()
            for server in servers if self.rank == 0 else ():
                server.receive(version, self.weights)

    def _broadcast(self, servers):
        """Send a bucket through the product's `EngineGuard`, and return whether the servers have taken it."""
        guard = self._guard = EngineGuard(None, 0.8 * self.timeouts.last_cell_s)
        guard.abort = lambda: setattr(self, "_update_is_aborted", True)
        self._update_is_aborted = False

        def send_bucket():
            for server in servers:
                EngineProxy(server).update_weights_from_distributed.remote()
            if self._has_communicator:  # NCCL's launch returns at once, and the wait follows.
                return self._await_servers(servers)
            return guard.post_broadcast(self._await_servers, servers)

        self._has_communicator = bool(guard.broadcast(send_bucket))
        return self._has_communicator

    def _await_servers(self, servers):
        """Wait in a broadcast, and return whether it was completed. As with NCCL, no abort ends a group's first one."""
        is_first = not self._has_communicator
        guard = self._guard
        for server in servers:
            server.begin_command("update")
        # Every member of a group connects to every other, and a broadcast does not notice that Ray has found one dead.
        is_cut = cluster.are_cut({self.cell_state.workers[0].node, *(server.node for server in servers)})
        never_connects = is_first and (is_cut or not all(server.accepts_weights for server in servers))
        silent = [server for server in servers if server.is_silent]
        needless_s = 0.0
        while (
            never_connects
            or silent
            or ((is_cut or any(server.hangs for server in servers)) and all(server.alive for server in servers))
        ):
            if never_connects and guard.error is not None:
                kernel.sleep(None)
            if self._update_is_aborted:
                return False
            kernel.sleep(2.0)
            needless_s += 2.0 * any(not server.joined for server in silent)
            self.world.violate_if(needless_s > 10.0, "a cell goes on sending to a server that is known to be dead")
        return True

    @ray.method(concurrency_group="health")
    def abort_update(self, reason):
        if self._guard is not None:
            self._guard.fail(TimeoutError(reason))

    def _is_compiling(self):
        return False

    def save_model(self, rollout_id, force_sync, keep_checkpoint=False, for_recovery=False, may_fail=False):
        storage = self.world.storage
        weights = self.weights
        self.worker.stuck_until = self.world.writers_stuck_until
        with self._onloaded("save"):
            self._finalize(blocking=True)
            if not keep_checkpoint:
                written = kernel.Threads().submit(
                    storage.write_shard, rollout_id, self.rank, weights, self.world.plan.save_s
                )
                self._unfinalized = rollout_id, written
            if force_sync or not self.args.async_save:
                self._finalize(blocking=True)
            self.work(2.0)  # This stands for --save-hf.
            self._offload_if_asked()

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
        if self._world.rules.check_event not in self.run.log.listeners:
            self.run.log.listeners.append(self._world.rules.check_event)
        slots = self._places[index]
        state = CellState(index, self._meetings)
        if any(slot.bundle not in slot.group.places for slot in slots):
            raise RuntimeError("its node was lost")
        for rank, slot in enumerate(slots):
            worker = cluster.Worker(self._world.cluster, *slot.group.places[slot.bundle])
            worker.actor = Rank(self._world, worker, state, rank)
            state.workers.append(worker)
            # The driver may not know yet that the node is lost, even if Ray has already moved the bundle.
            state.harmed |= worker.dead or worker.node.id != slot.node
        self._world.cell_states[index] = state
        self._world.rules.note_start(("trainer", index), state.places)
        made[:] = state.workers
        return RayWithThreads().get([worker.init.remote(args, self.role) for worker in made])

    def take_gpus_from_servers(self):
        if self.args.colocate and self.run.pool is not None:
            self.run.pool.close()
            self._world.servers.end_with_manager()

    def _send(self, version, assigned):
        def push(cell, actor):
            servers = [server.handle for server in assigned[cell] if server.handle is not None]
            return actor.push.remote(version + 1, servers)

        return {}, self.cells.by_cell(list(assigned), push, self.timeouts.checkpoint_s)[1]

    def split(self, data, cells, weights=None):
        shares = super().split(data, cells, weights)
        self._world.rules.note_split(shares)
        return shares

    def fetch(self, rollout_data_ref):
        return rollout_data_ref

    def build_micro_batches(self, batch, steps, global_batch_sizes, filler):
        dp = self._world.plan.dp
        assert all(len(rows) >= dp for rows in steps), "a rank gets neither a sample nor padding"
        self._world.counts["padded steps"] += sum(filler in rows for rows in steps)
        boxes = [[row for row in rows if row != filler] for rows in steps]
        fillers = [[rows[rank::dp].count(filler) for rank in range(dp)] for rows in steps]
        return CellData(boxes, [math.ceil(len(rows) / dp) for rows in steps], fillers)
