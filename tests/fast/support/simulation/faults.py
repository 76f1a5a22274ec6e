"""Inject one fault of a plan into a running world."""

import math

from ray.exceptions import OutOfMemoryError

from simulation import causes, kernel
from simulation.cluster import CUT_PAIRS
from simulation.plan import LASTING


def inject(world, fault):
    if fault.kind in world.storage.until:
        world.storage.fail(fault.kind, fault.duration_s)
    elif fault.kind == "driver_killed":
        world.kill_driver()
    elif fault.kind in _ON_THE_RUN:
        _ON_THE_RUN[fault.kind](world, fault)
    elif fault.kind in causes.INJECT:
        causes.INJECT[fault.kind](world, fault)
    elif fault.kind in CUT_PAIRS:
        _cut_two_nodes(world, fault)
    elif fault.kind == "node_partitioned":
        _partition_node(world, fault)
    elif fault.kind in LASTING:
        _break_node(world, fault)
    elif fault.kind in _ON_SERVERS:
        if world.servers is not None:
            _ON_SERVERS[fault.kind](world.servers, fault)
    elif state := _victim(world, fault):
        worker = kernel.current.rng.choice(state.workers)
        worker.was_unreachable |= fault.kind in ("pause", "late_replies", "lost_reply", "connections_reset")
        _ON_CELLS[fault.kind](world, state, worker, fault.duration_s)


def _victim(world, fault):
    return world.cell_states.get(int(fault.target * world.plan.cells))


def _server(servers, fault):
    return servers.processes[int(fault.target * len(servers.processes))]


def _cut_two_nodes(world, fault):
    """Cut a cell's node from that of a server, or of another cell."""
    if (state := _victim(world, fault)) is None:
        return
    if fault.kind == "server_cut":
        others = [_server(world.servers, fault).node] if world.servers else []
    else:
        others = [other.workers[0].node for other in world.cell_states.values()]
    own = state.workers[0].node
    if others := [node for node in others if all(worker.node is not node for worker in state.workers)]:
        for one, other in (own, others[0]), (others[0], own):
            one.faults[fault.kind] = kernel.now() + fault.duration_s
            one.cut_from.add(other)


def _partition_node(world, fault):
    """Cut the node of a cell or a server from a random subset of the other nodes, which may be spares."""
    rng = kernel.current.rng
    nodes = [node for node in world.cluster.machines if node.is_up]
    if in_use := [node for node in nodes if node.reserved]:
        nodes.remove(victim := in_use[int(fault.target * len(in_use))])
        victim.faults[fault.kind] = kernel.now() + fault.duration_s
        victim.cut_from.update(rng.sample(nodes, rng.randint(1, len(nodes))) if nodes else ())


def _break_node(world, fault):
    """A fault that shows only in a replacement comes with a death."""
    if fault.kind.startswith("server") and fault.kind != "server_pushes_fail":
        if world.servers is not None:
            server = _server(world.servers, fault)
            server.node.faults[fault.kind] = kernel.now() + fault.duration_s
            server.killed |= fault.kind != "server_rejects"
    elif state := _victim(world, fault):
        worker = kernel.current.rng.choice(state.workers)
        worker.node.faults[fault.kind] = kernel.now() + fault.duration_s
        if fault.kind in ("heals_stall", "starts_hang", "starts_fail"):
            worker.actor.crash()


def _kill(world, state, worker, seconds):
    worker.actor.crash()


def _out_of_memory(world, state, worker, seconds):
    state.harmed = True
    worker.report_death(OutOfMemoryError("the node is running low on memory"))
    worker.kill()


def _crash_loop(world, state, worker, seconds):
    """Kill every incarnation of a cell for a while."""

    def kill_current():
        if current := world.cell_states.get(state.index):
            current.workers[0].actor.crash()

    for delay_s in range(0, int(seconds), 15):
        kernel.current.later(delay_s, kill_current)


def _hang(world, state, worker, seconds):
    world.rules.harm(state)
    worker.actor.hangs = True


def _pause(world, state, worker, seconds):
    state.silence(seconds)
    worker.paused_until = kernel.now() + seconds


def _slow_cell(world, state, worker, seconds):
    state.slow_until = kernel.now() + seconds


def _late_replies(world, state, worker, seconds):
    state.silence(seconds)
    worker.late_until = kernel.now() + seconds


def _lost_reply(world, state, worker, seconds):
    worker.resets += 1


def _connections_reset(world, state, worker, seconds):
    """Break all calls that are under way. They go on running, and no process dies."""
    for node in world.cluster.machines:
        for one in node.workers.values():
            one.was_unreachable = True
            one.break_connections()


def _link_outage(world, state, worker, seconds):
    worker.node.faults["link_stalls"] = max(worker.node.faults.get("link_stalls", 0.0), kernel.now() + seconds)


def _failed_heal(world, state, worker, seconds):
    """Kill a cell, and let the source of the next heal raise."""
    worker.actor.crash()
    world.failing_heals += 1


def _bad_sample(world, state, worker, seconds):
    if world.bad_row is None:  # A batch does not change between two attempts.
        world.bad_row = kernel.current.rng.randrange(world.plan.samples_per_step)


def _bad_input(world, state, worker, seconds):
    if world.bad_input is None:
        world.bad_input = kernel.current.rng.randrange(world.plan.samples_per_step)


def _in_next_step(mishap):
    return lambda world, state, worker, seconds: worker.actor.mishaps.add(mishap)


def _slow_exit(world, state, worker, seconds):
    """Kill a cell in which one process keeps its GPU for a while."""
    worker.exit_s = max(worker.exit_s, seconds)
    state.workers[0].actor.crash()


def _node_lost(world, state, worker, seconds):
    _lose_node(world, worker.node, seconds)


def _lose_node(world, node, seconds):
    if node.is_up:
        world.lose_node(node)
        kernel.current.later(seconds, world.cluster.add_node)


def _faulty_gpu(kind):
    def fail(world, state, worker, seconds):
        worker.node.faulty[worker.gpu] = kind

    return fail


def _ecc_abort(world, state, worker, seconds):
    """A GPU fails and takes its process along, so that only the replacement's start reports the error."""
    worker.node.faulty[worker.gpu] = "cuda_error"
    worker.actor.crash()


def _suspend(world, state, worker, seconds):
    """Take a cell out through the control API, and resume it later."""
    if world.group is None:
        return
    cells = world.group.cells

    def operate():
        for action in (cells.suspend, cells.resume):
            try:
                action(state.index)
            except ValueError:  # The API refuses to suspend the last cell.
                return
            kernel.sleep(seconds)

    kernel.current.spawn(operate, world.driver)


def _server_killed(servers, fault):
    _server(servers, fault).killed = True


def _server_node_lost(servers, fault):
    _lose_node(servers.world, _server(servers, fault).node, fault.duration_s)


def _server_node_cut(servers, fault):
    """A server's node loses its NCCL network, but still answers Ray and HTTP requests."""
    node = _server(servers, fault).node
    node.faults["server_cut"] = kernel.now() + fault.duration_s
    node.cut_from.update(other for other in servers.world.cluster.machines if other is not node)


def _server_hangs(servers, fault):
    _server(servers, fault).hang()


def _server_stopped(servers, fault):
    _server(servers, fault).freeze()


def _server_goes_silent(servers, fault):
    servers.goes_silent = True


def _server_computes_nan(servers, fault):
    if not servers.had_nan:  # A second one could show that the trainer's own weights are broken.
        servers.had_nan = True
        _server(servers, fault).computes_nan = True


def _server_hangs_in_a_command(servers, fault):
    servers.hangs_in = kernel.current.rng.choice(("update", "update", "resume", "offload", "onload"))


def _replacement_server_hangs(servers, fault):
    """Kill a server, and let the next one hang in its start or in a later step."""
    _server_killed(servers, fault)
    servers.hangs_in = kernel.current.rng.choice(("start", "copy", "copy", "memory"))


def _server_loses_update(servers, fault):
    _server(servers, fault).loses_update = True


def _all_servers_killed(servers, fault):
    for server in servers.processes:
        server.killed = True


def _router_killed(servers, fault):
    servers.router.killed = True


def _router_paused(servers, fault):
    servers.router.paused_until = kernel.now() + fault.duration_s


def _router_loses_changes(servers, fault):
    servers.router.loses_changes_until = kernel.now() + min(fault.duration_s, 30.0)


def _nan_reward(world, fault):
    """The next generation has a NaN reward. If the fault lasts, so has each later one."""
    world.nan_rewards += 1 if fault.duration_s < math.inf else math.inf


def _checkpoint_damaged(world, fault):
    """The job moves to another cluster, and the copy of its last checkpoint is interrupted."""
    if world.storage.newest is not None:
        world.storage.damage(world.storage.newest)
    world.kill_driver()


def _lock_lost(world, fault):
    """The driver is cut off from the event log's NFS server for so long that it loses its lock."""
    world.storage.fail("log_full", fault.duration_s)
    kernel.current.later(fault.duration_s, world.storage.lose_locks)


_ON_THE_RUN = {
    "port_in_use": lambda world, fault: setattr(world, "has_busy_port", True),
    "first_server_hangs": lambda world, fault: setattr(world, "has_hanging_start", True),
    "nan_reward": _nan_reward,
    "checkpoint_damaged": _checkpoint_damaged,
    "lock_lost": _lock_lost,
}
_ON_SERVERS = {
    "server_killed": _server_killed,
    "all_servers_killed": _all_servers_killed,
    "server_node_lost": _server_node_lost,
    "server_node_cut": _server_node_cut,
    "server_hangs": _server_hangs,
    "server_stopped": _server_stopped,
    "server_goes_silent": _server_goes_silent,
    "server_computes_nan": _server_computes_nan,
    "server_hangs_in_a_command": _server_hangs_in_a_command,
    "replacement_server_hangs": _replacement_server_hangs,
    "server_loses_update": _server_loses_update,
    "router_killed": _router_killed,
    "router_paused": _router_paused,
    "router_loses_changes": _router_loses_changes,
}
_ON_CELLS = {
    "kill": _kill,
    "crash_loop": _crash_loop,
    "hang": _hang,
    "pause": _pause,
    "slow_cell": _slow_cell,
    "late_replies": _late_replies,
    "lost_reply": _lost_reply,
    "slow_exit": _slow_exit,
    "node_lost": _node_lost,
    "cuda_error": _faulty_gpu("cuda_error"),
    "nan": _faulty_gpu("nan"),
    "ecc_abort": _ecc_abort,
    "suspend": _suspend,
    "out_of_memory": _out_of_memory,
    "connections_reset": _connections_reset,
    "link_outage": _link_outage,
    "failed_heal": _failed_heal,
    "bad_sample": _bad_sample,
    "bad_input": _bad_input,
    **{
        kind: _in_next_step(kind)
        for kind in ("failed_all_reduce", "raises", "missed_commit", "diverged", "wrong_times", "nan_once")
    },
}
