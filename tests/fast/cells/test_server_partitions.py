"""A lasting partition between the nodes of rollout servers, on the simulation's clock and with the default timeouts."""

import math

from simulation.patching import simulated
from simulation.plan import DEFAULT_TIMEOUTS, Fault, Plan
from simulation.world import simulate

OPTIONS = dict(
    colocate=False, offload_train=False, offload_rollout=False, async_save=False, save_interval=1, max_cell_restarts=2,
    on_cell_failure="continue", deterministic=False, **DEFAULT_TIMEOUTS,
)  # fmt: skip


def test_a_node_with_a_cell_and_a_server_is_cut_from_the_other_servers():
    """Every server accepts the weights alone. Stopping them one by one took more than an hour."""
    sizes = dict(cells=3, dp=1, cell_size=1, servers=3, servers_copy=True, gpus_per_node=2, spare_nodes=0)
    times = dict(start_s=23.0, step_s=10.0, save_s=25.0, generate_s=7.0, rollouts=3, steps=2, samples_per_step=3)
    cut = Fault("server_cut", "train", occurrence=0, delay_s=0.0, duration_s=math.inf, target=0.92)
    script = dict(overlaps=True, skips_polls=True)
    with simulated():
        outcome = simulate(0, plan=Plan(**sizes, **times, **script, options=OPTIONS, faults=(cut,)))
    assert outcome.violation == "" and 120 < outcome.longest_stall_s < 25 * 60
