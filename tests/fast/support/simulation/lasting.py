"""Named faults that last for twelve hours, with the default timeouts and rollouts of five minutes.

Each cell lies on a node of its own, and two spare nodes are free.
"""

import math
from dataclasses import replace
from unittest import mock

from simulation.plan import Fault, Plan
from simulation.world import simulate
from trainer_hooks.cells.supervision.health import CellTimeouts

HOURS = 12
_OPTIONS = dict(
    async_save=False,
    save_interval=1,
    max_cell_restarts=5,
    on_cell_failure="continue",
    deterministic=False,
    heartbeat_misses=12,
    cross_cell_timeout=120.0,
    cell_start_timeout=3600.0,
    cell_progress_timeout=1200.0,
    cell_save_timeout=3600.0,
    distributed_timeout_minutes=10,
)


def _fault(kind, target=0.99, delay_s=0.0, duration_s=math.inf):
    return Fault(kind, "train", 3, delay_s, duration_s, target)


def _plan(*faults, colocate=False, cells=2, spares=2):
    options = _OPTIONS | dict(colocate=colocate, offload_train=colocate, offload_rollout=colocate)
    sizes = dict(cells=cells, dp=2, cell_size=2, servers=2, servers_copy=True, gpus_per_node=2, spare_nodes=spares)
    times = dict(start_s=60.0, step_s=10.0, save_s=5.0, generate_s=300.0, watched_s=HOURS * 3600.0)
    return Plan(**sizes, **times, rollouts=1, steps=1, samples_per_step=8, options=options, faults=faults)


CASES = {
    "start-fails": _plan(_fault("starts_fail"), colocate=True),
    "start-hangs-colocated": _plan(_fault("starts_hang"), colocate=True),
    "start-hangs-colocated-without-spares": _plan(_fault("starts_hang"), colocate=True, spares=0),
    "start-hangs-separate": _plan(_fault("starts_hang")),
    "link-down": _plan(_fault("link_stalls")),
    "link-down-without-spares": _plan(_fault("link_stalls"), spares=0),
    "link-down-on-the-cell-that-goes-on": _plan(_fault("link_stalls", 0.0)),
    "link-down-4-cells": _plan(_fault("link_stalls"), cells=4),
    "link-down-after-a-death": _plan(_fault("link_stalls"), _fault("kill", duration_s=0.0)),
    "rendezvous-stalls": _plan(_fault("rendezvous_stalls"), colocate=True),
    "steps-hang": _plan(_fault("steps_hang")),
    "nodes-lost": _plan(*(_fault("node_lost", delay_s=3600.0 * hour, duration_s=0.0) for hour in range(6))),
    "connections-reset": _plan(_fault("connections_reset", delay_s=2.0, duration_s=0.0)),
    "server-start-hangs-colocated": _plan(_fault("server_starts_hang"), colocate=True),
    "server-rejects-the-weights": _plan(_fault("server_rejects")),
}


def simulate_case(name, show=None):
    """Return the `Outcome` of a case, which must end at full size unless it has no spares."""
    with mock.patch.object(CellTimeouts, "attempt_s", 14400.0):
        return simulate(0, show, replace(CASES[name]))
