"""The simulation's links between cells: collective operations, and the transfer of a state."""

import itertools

from simulation import cluster, kernel
from trainer_hooks.cells.ranks.collectives import GroupError

#: The faults of a node that cut it off from the others.
LINK_FAULTS = "link_stalls", "link_fails", "rendezvous_stalls", *cluster.CUTS


class Meeting:
    """One collective operation."""

    def __init__(self):
        self.values = []
        self.nodes = set()
        self.waiters = []

    def join(self, value, size):
        self.values.append(value)
        if len(self.values) == size:
            kernel.current.wake(self.waiters)


class Link:
    """Replaces `CrossCellGroup`. As with NCCL, a dead peer blocks an operation until it is aborted or times out."""

    def __init__(self, role, megatron_rank, *, timeouts, progress, **_):
        self._rank = kernel.current.task.process.actor
        self._meetings = self._rank.cell_state.meetings_of_run
        self._name = role, megatron_rank
        self._timeouts = timeouts
        self._progress = progress
        self._number = -1
        self._aborted = -1
        self._abort_waiters = []
        self._reason = ""
        self.world = 0
        self.waiting = False

    def configure(self, store, number, rank, world):
        self._number = number
        self._reason = ""
        self._operations = itertools.count()
        self.world = world
        self.exchange(0, self._timeouts.configure_s)

    def all_reduce(self, tensors):
        (tensor,) = tensors
        values = self.exchange(tensor[0], self._timeouts.attempt_s)
        if tensor[0] and self.world > 1 and self._rank.happens("failed_all_reduce"):  # Only this rank gets no result.
            self._aborted = self._number
            self.check()
        tensor[0] = sum(values)
        self._progress()

    def exchange(self, value, timeout_s):
        self.check()
        operation = next(self._operations)
        meeting = self._meetings[self._name, self._number, operation]
        meeting.nodes.add(self._rank.worker.node)
        meeting.join(value, self.world)
        self._wait(lambda: len(meeting.values) == self.world, meeting.waiters, timeout_s)
        if len(meeting.nodes) > 1:
            is_heal = self._name[0].endswith("heal") and value != 0
            if operation and any(node.has("link_fails") for node in meeting.nodes):
                self._aborted = self._number
                self.check()
            stalls = ("link_stalls", "heals_stall") if is_heal else ("link_stalls",)
            is_down = any(node.has("rendezvous_stalls", *(stalls if operation else ())) for node in meeting.nodes)
            if is_down or cluster.are_cut(meeting.nodes):
                self._wait(lambda: False, [], timeout_s if is_heal or not operation else self._timeouts.collective_s)
        return meeting.values

    def _wait(self, is_done, waiters, timeout_s):
        self.waiting = True
        ended = kernel.current.wait_until(
            lambda: is_done() or self._number <= self._aborted, [waiters, self._abort_waiters], timeout_s
        )
        self.waiting = False
        if not ended:
            self._aborted = max(self._aborted, self._number)
        self.check()

    def check(self):
        if not self.world or self._number <= self._aborted:
            raise GroupError(f"{self._name}: the group has ended: {self._reason}")

    def abort(self, reason, through):
        self._reason = reason[:60]
        self._aborted = max(self._aborted, through)
        kernel.current.wake(self._abort_waiters)

    def close(self):
        self.world = 0


def send_state(link, peer, state):
    rank = kernel.current.task.process.actor
    rank.work(2.0)
    rank.transfer(rank.world.plan.heal_s, link.check)
    if rank.world.failing_heals:
        rank.world.failing_heals -= 1
        raise GroupError("the state could not be read")
    link.exchange(state, link._timeouts.transfer_stall_s)
    return 8


def receive_state(link, peer, load, **_):
    rank = kernel.current.task.process.actor
    rank.transfer(rank.world.plan.heal_s, link.check)
    load(next(state for state in link.exchange(None, link._timeouts.transfer_stall_s) if state is not None))
    return 8
