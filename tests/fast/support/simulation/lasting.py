"""Named faults that last for twelve hours, with the default timeouts and rollouts of five minutes.

Each cell lies on a node of its own, and two spare nodes are free.
"""

import math
from dataclasses import replace

from simulation.plan import DEFAULT_TIMEOUTS, RARE_HEARTBEATS, Fault, Plan
from simulation.world import simulate

HOURS = 12
_OPTIONS = dict(
    async_save=False,
    save_interval=1,
    max_cell_restarts=5,
    on_cell_failure="continue",
    deterministic=False,
    **DEFAULT_TIMEOUTS,
)


def _fault(kind, target=0.99, delay_s=0.0, duration_s=math.inf):
    return Fault(kind, "train", 3, delay_s, duration_s, target)


def _plan(*faults, colocate=False, cells=2, spares=2, cell_size=2):
    options = _OPTIONS | dict(colocate=colocate, offload_train=colocate, offload_rollout=colocate)
    sizes = dict(cells=cells, servers=2, servers_copy=True, spare_nodes=spares)
    sizes |= dict(dp=cell_size, cell_size=cell_size, gpus_per_node=cell_size)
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
    "cell-reaches-no-server": _plan(_fault("server_pushes_fail", 0.0)),
    "cell-cut-from-a-server": _plan(_fault("server_cut"), cell_size=1),
    "cell-cut-from-a-server-without-spares": _plan(_fault("server_cut"), cell_size=1, spares=0),
    "cells-cut": _plan(_fault("cells_cut")),
    "two-of-4-cells-cut": _plan(_fault("cells_cut", 0.3), cells=4),
}


def _common(kind, hours, *, step_s=120.0, wait=False, period_s=0.0, target=0.99, **layout):
    """A fault that begins in the fourth rollout. Rollouts generate for 300 s and train for `step_s` seconds."""
    plan = _plan(Fault(kind, "generate", 3, 1.0, 3600.0 * hours, target, period_s), **layout)
    plan.options.update(on_cell_failure="wait" if wait else "continue", **RARE_HEARTBEATS)
    return replace(plan, step_s=step_s, samples_per_step=8 * plan.cells, watched_s=3600.0 * hours, skips_polls=True)


#: Faults whose cause is not one node's hardware.
COMMON = {
    "no-fault": _common("slow_cell", 0, cells=4, spares=0),
    "fabric-30-min": _common("fabric_stalls", 0.5, cells=4, spares=0),
    "fabric-60-min": _common("fabric_stalls", 1, cells=4, spares=0),
    "fabric-2-hours-8-cells": _common("fabric_stalls", 2, cells=8, spares=0),
    "fabric-2-hours-16-cells": _common("fabric_stalls", 2, cells=16, spares=0, step_s=10.0),
    "fabric-2-hours-64-cells": _common("fabric_stalls", 2, cells=64, spares=0, step_s=2.0),
    "fabric-errors-45-min-a-spare": _common("fabric_fails", 0.75, cells=4, spares=1),
    "fabric-errors-90-min-a-spare": _common("fabric_fails", 1.5, cells=4, spares=1),
    "fabric-3-hours-a-spare": _common("fabric_stalls", 3, spares=1),
    "process-leaks": _common("worn", 0.5, cells=4, target=0.9925),
    "servers-crash": _common("servers_crash", 24, period_s=1800.0, spares=8, colocate=True),
    "crashes-twice": _common("crashes_twice", 1.5, spares=0, step_s=900.0),
    "crashes-twice-a-spare": _common("crashes_twice", 3, spares=1),
    "storage-down-with-wait": _common("storage_down", 1 / 6, spares=0, wait=True),
    "storage-down-beyond-the-wait": _common("storage_down", 1.5, spares=0, wait=True),
    "node-crashes": _common("node_crashes", 24, period_s=1800.0),
    "nan-in-turn": _common("nan_in_turn", 24, period_s=3600.0, cells=4),
    "storage-hangs": _common("storage_hangs", 2.5, spares=0),
    "one-gpu-of-four-nodes": replace(_common("ecc_abort", 0), cell_size=8, replaces_gpus=False),
    "bad-hours": _common("cell_crashes", 1.5, period_s=240.0),
    "gpu-is-occupied": _common("occupied", 4, step_s=600.0),
    "gpu-is-occupied-with-wait": _common("occupied", 4, cells=4, wait=True),
    "message-varies": _common("worn", 0.5, cells=4, target=0.9915),  # The target also chooses the error.
    "all-cells-leak": _common("all_worn", 0, target=0.0),
    "ecc-in-the-last-cell": _common("cuda_error", 0, cells=1),
}


def simulate_case(name, show=None):
    """Return the `Outcome` of a case, which must end at full size unless it has no spares."""
    return simulate(0, show, replace((CASES | COMMON)[name]))
