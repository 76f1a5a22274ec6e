"""Inject one fault of a plan into a running world."""

from simulation import kernel


def inject(world, fault):
    if fault.kind in world.storage.until:
        world.storage.fail(fault.kind, fault.duration_s)
    elif fault.kind == "driver_killed":
        world.kill_driver()
    elif fault.kind in _ON_SERVERS:
        if world.servers is not None:
            _ON_SERVERS[fault.kind](world.servers, fault)
    elif state := _victim(world, fault):
        worker = kernel.current.rng.choice(state.workers)
        if fault.kind not in ("slow_cell", "slow_exit"):
            world.harm(state)
        worker.was_unreachable |= fault.kind in ("pause", "late_replies", "lost_reply")
        _ON_CELLS[fault.kind](world, state, worker, fault.duration_s)


def _victim(world, fault):
    return world.cell_states.get(int(fault.target * world.plan.cells))


def _kill(world, state, worker, seconds):
    worker.kill()


def _crash_loop(world, state, worker, seconds):
    """Kill every incarnation of a cell for a while."""

    def kill_current():
        if current := world.cell_states.get(state.index):
            world.harm(current)
            current.workers[0].kill()

    for delay_s in range(0, int(seconds), 15):
        kernel.current.later(delay_s, kill_current)


def _hang(world, state, worker, seconds):
    worker.actor.hangs = True


def _pause(world, state, worker, seconds):
    worker.paused_until = kernel.now() + seconds


def _slow_cell(world, state, worker, seconds):
    state.slow_until = kernel.now() + seconds


def _late_replies(world, state, worker, seconds):
    worker.late_until = kernel.now() + seconds


def _lost_reply(world, state, worker, seconds):
    worker.resets += 1


def _slow_exit(world, state, worker, seconds):
    """Kill a cell in which one process keeps its GPU for a while."""
    world.harm(state)
    worker.exit_s = max(worker.exit_s, seconds)
    state.workers[0].kill()


def _node_lost(world, state, worker, seconds):
    if not worker.node.is_up:
        return
    for neighbor in worker.node.workers.values():
        if neighbor.actor is not None:
            world.harm(neighbor.actor.cell_state)
    world.cluster.lose_node(worker.node, notice_s=kernel.current.rng.uniform(0, 30))
    kernel.current.later(seconds, world.cluster.add_node)


def _faulty_gpu(kind):
    def fail(world, state, worker, seconds):
        worker.node.faulty[worker.gpu] = kind
        world.has_faulty_gpus = True

    return fail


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
    servers.processes[int(fault.target * len(servers.processes))].killed = True


def _all_servers_killed(servers, fault):
    for server in servers.processes:
        server.killed = True


def _router_killed(servers, fault):
    servers.router.killed = True


def _router_paused(servers, fault):
    servers.router.paused_until = kernel.now() + fault.duration_s


def _router_loses_changes(servers, fault):
    servers.router.loses_changes_until = kernel.now() + min(fault.duration_s, 30.0)


_ON_SERVERS = {
    "server_killed": _server_killed,
    "all_servers_killed": _all_servers_killed,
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
    "suspend": _suspend,
}
