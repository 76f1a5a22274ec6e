"""Faults whose cause is not one broken node: those that all nodes share, that recur, or that a restart cures."""

import itertools

import torch

from simulation import kernel

_NCCL = "NCCL error in: NCCLUtils.cpp:93, unhandled cuda error\nncclUnhandledCudaError\nLast error:\n"
#: The errors that a worn process raises in every step.
_WEAR = (
    lambda: torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.16 GiB"),
    lambda: torch.distributed.DistBackendError(f"{_NCCL}Cuda failure 2 'out of memory'"),
    lambda: torch.AcceleratorError("CUDA error: an illegal memory access was encountered"),
    lambda: OSError(24, "Too many open files", "/tmp/tmp" + "".join(kernel.current.rng.choices("abcdefghij", k=8))),
)


def _index(world, fault):
    return int(fault.target * world.plan.cells)


def _crash(world, index):
    if (state := world.cell_states.get(index)) and state.holds_state:
        state.workers[0].actor.crash()


def _recur(world, fault, harm):
    """Do harm now, and then at random times."""
    end = kernel.now() + fault.duration_s

    def strike():
        if kernel.now() < end:
            harm()
            kernel.current.later(kernel.current.rng.expovariate(1 / fault.period_s), strike)

    strike()


def _fabric(kind):
    def fail(world, fault):
        """No node reaches another over the training network. Ray's own connections work."""
        for node in world.cluster.machines:
            node.faults[kind] = kernel.now() + fault.duration_s

    return fail


def _storage_down(world, fault):
    """All cells but one die, and so does a server, while no process can read the model."""
    world.storage.fail("outage", fault.duration_s)
    for index in range(1, world.plan.cells):
        _crash(world, index)
    if world.servers is not None and world.plan.servers > 1:
        world.servers.processes[-1].killed = True


def _slow_starts(world, fault):
    """A cell dies, and from now on every start takes far longer than the limit that the first ones have set."""
    world.start_s = kernel.current.rng.uniform(1.5, 4) * (3 * world.plan.start_s + 120)
    _crash(world, _index(world, fault))


def _cell_crashes(world, fault):
    _recur(world, fault, lambda: _crash(world, _index(world, fault)))


def _cell_hangs(world, fault):
    def hang():
        if (state := world.cell_states.get(_index(world, fault))) and state.holds_state:
            world.rules.harm(state)
            state.workers[0].actor.hangs = True

    _recur(world, fault, hang)


def _cell_cannot_start(world, fault):
    world.cannot_start = _index(world, fault), kernel.now() + fault.duration_s
    _crash(world, _index(world, fault))


def _servers_crash(world, fault):
    """As with too high a memory fraction, or a bug in a kernel."""

    def crash():
        if world.servers is not None and all(server.alive and server.joined for server in world.servers.processes):
            kernel.current.rng.choice(world.servers.processes).killed = True

    _recur(world, fault, crash)


def _node_crashes(world, fault):
    """Whatever trains on one node crashes now and then."""
    node = world.cell_states[_index(world, fault)].workers[0].node
    node.faults["crashes"] = kernel.now() + fault.duration_s

    def crash():
        for state in world.cell_states.values():
            if state.lies_on("crashes"):
                _crash(world, state.index)

    _recur(world, fault, crash)


def _crashes_twice(world, fault):
    """A cell crashes at the end of its share, and so does its first replacement."""
    world.late_crashes[_index(world, fault)] = 2


def _worn(world, fault):
    """The present processes of one cell fail in every step, as after a leak. New processes would not."""
    if state := world.cell_states.get(_index(world, fault)):
        world.rules.harm(state)
        state.wear = _WEAR[int(1000 * fault.target) % len(_WEAR)]


def _all_worn(world, fault):
    """All cells run the same code, so they have leaked alike."""
    for state in world.cell_states.values():
        world.rules.harm(state)
        state.wear = _WEAR[int(1000 * fault.target) % len(_WEAR)]


def _occupied(world, fault):
    """A stray process holds memory on one node, so every step there fails, also in new processes."""
    if state := world.cell_states.get(_index(world, fault)):
        state.workers[0].node.faults["occupied"] = kernel.now() + fault.duration_s


def _nan_in_turn(world, fault):
    """At regular times one gradient is not finite, and that of the retry is. It hits the cells in turn, on any GPUs."""
    turns = itertools.cycle(range(world.plan.cells))

    def strike():
        if state := world.cell_states.get(next(turns)):
            state.workers[0].actor.mishaps.add("nan_once")

    for delay_s in range(0, int(fault.duration_s), int(fault.period_s)):
        kernel.current.later(delay_s, strike)


def _storage_hangs(world, fault):
    """The checkpoints' storage hangs, and a process that writes to it cannot exit until it is back."""
    world.storage.fail("stalled", fault.duration_s)
    world.writers_stuck_until = kernel.now() + fault.duration_s


def _spare_lost(world, fault):
    """A node crashes for a while. Much later, its cell loses the node to which it has gone, and no other one joins."""
    index = _index(world, fault)
    first = world.cell_states[index].workers[0].node
    _node_crashes(world, fault)

    def lose():
        node = world.cell_states[index].workers[0].node
        if node is not first:
            world.lose_node(node)

    kernel.current.later(fault.duration_s, lose)


def _drivers_crash(world, fault):
    """All cells crash in their next step, under this driver and under the next few."""
    world.doomed_drivers = world.counts["drivers"] + kernel.current.rng.randrange(9)


INJECT = {
    "fabric_stalls": _fabric("link_stalls"),
    "fabric_fails": _fabric("link_fails"),
    "storage_down": _storage_down,
    "slow_starts": _slow_starts,
    "cell_crashes": _cell_crashes,
    "cell_hangs": _cell_hangs,
    "cell_cannot_start": _cell_cannot_start,
    "servers_crash": _servers_crash,
    "node_crashes": _node_crashes,
    "crashes_twice": _crashes_twice,
    "worn": _worn,
    "all_worn": _all_worn,
    "occupied": _occupied,
    "nan_in_turn": _nan_in_turn,
    "storage_hangs": _storage_hangs,
    "spare_lost": _spare_lost,
    "drivers_crash": _drivers_crash,
}
