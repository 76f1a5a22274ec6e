"""Simulated runs whose whole recovery is a restart: beside a broken node, and before the first checkpoint."""

import math
from dataclasses import replace
from unittest import mock

import pytest
from simulation import cluster, launcher
from simulation.patching import simulated
from simulation.plan import Fault
from simulation.user_plans import HOUR, MINUTE, draw_user_plan, user_plan
from simulation.user_runs import play
from simulation.world import World

from trainer_hooks.cells.supervision.fleet import Fleet

pytestmark = pytest.mark.e2e

GPU_BREAKS = Fault("cuda_error", "train", 2, 60.0, math.inf, 0.0)
SERVER_BREAKS = Fault("server_starts_fail", "generate", 2, 60.0, math.inf, 0.0)
REQUEUED = Fault("driver_killed", "train", 2, HOUR, 0.0, 0.0)
FOUR_NODES = dict(cells=1, servers=1, size=4, gpus_per_node=1, colocate=True, spares=1)


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


def run(*faults, seed=0, **layout):
    """Without a fault, the run trains 14 rollouts."""
    times = dict(hours=4, step_s=5 * MINUTE, generate_s=10 * MINUTE, start_s=5 * MINUTE)
    return play(seed, user_plan(*faults, **dict(times, spares=2) | layout))


def assert_goes_on(result, restarts, rollouts=12):
    assert (result["violation"], result["ending"], result["restarts"]) == ("", "", restarts)
    assert result["rollouts"] >= rollouts


@pytest.mark.parametrize("is_proven", [True, False])
@pytest.mark.parametrize(
    ("faults", "layout", "restarts"),
    [
        ([GPU_BREAKS], dict(cells=1, servers=1, colocate=True), 1),
        ([GPU_BREAKS], dict(cells=1, servers=1), 1),
        ([GPU_BREAKS, REQUEUED], dict(cells=2, servers=2, colocate=True), 0),
        ([SERVER_BREAKS, REQUEUED], dict(cells=2, servers=2), 0),
    ],
    ids=["colocated", "separate", "two cells, requeued", "a server, requeued"],
)
def test_a_restart_avoids_a_broken_gpu(faults, layout, restarts, is_proven):
    for seed in range(2):  # Ray's choice of nodes depends on it.
        assert_goes_on(run(*faults, seed=seed, proves_gpu_faults=is_proven, **layout), restarts)


@pytest.mark.parametrize("kind", ["cuda_error", "nan", "steps_crash"])
@pytest.mark.parametrize("target", [0.0, 0.25, 0.5, 0.75])
def test_a_cell_of_four_nodes_gives_its_one_spare_to_the_rank_that_has_failed(kind, target):
    fault = replace(GPU_BREAKS, kind=kind, target=target)
    assert_goes_on(run(fault, proves_gpu_faults=False, **FOUR_NODES), restarts=1)


def test_blaming_all_nodes_of_a_cell_alike_needs_more_restarts(monkeypatch):
    suspect = Fleet.suspect
    monkeypatch.setattr(Fleet, "suspect", lambda self, cell, *ranks, **more: suspect(self, cell, **more))
    faults = [replace(GPU_BREAKS, target=target) for target in (0.0, 0.25, 0.5, 0.75)]
    assert max(run(fault, proves_gpu_faults=False, **FOUR_NODES)["restarts"] for fault in faults) > 1


@pytest.mark.parametrize("colocate", [True, False], ids=["a server", "a rank"])
def test_a_spare_that_cannot_start_costs_another_restart(monkeypatch, colocate):
    """The first spare that Ray chooses has a broken GPU too."""
    reserve, drivers = cluster.Cluster.reserve_for_framework, []

    def reserve_a_broken_spare(self, gpus, rng=None):
        drivers.append(group := reserve(self, gpus, rng))
        if len(drivers) == 2:
            node, gpu = group.places[0]
            node.faulty[gpu] = "cuda_error"
        return group

    monkeypatch.setattr(cluster.Cluster, "reserve_for_framework", reserve_a_broken_spare)
    layout = dict(cells=1, servers=int(colocate), colocate=colocate, proves_gpu_faults=False)
    assert_goes_on(run(GPU_BREAKS, **layout), restarts=2)


@pytest.mark.parametrize("seed", [280736, 280772, 280805, 281027, 9120521, 9120636])
def test_a_restart_leaves_the_node_of_a_weight_update_that_keeps_failing(seed, monkeypatch):
    for name in ("_BAD_START", "_DEATH_IN_OUTAGE", "_OTHER_CAUSE"):
        monkeypatch.setattr(f"simulation.user_plans.{name}", 0.0)
    assert_goes_on(result := play(seed, draw_user_plan(seed)), restarts=1, rollouts=7)
    assert "no server accepts the weights" in result["losses"][0]


def test_a_run_that_returns_to_its_broken_node_ends_needlessly(monkeypatch):
    monkeypatch.setattr(launcher.failed_nodes, "failed_nodes", lambda events, now, ledger: [])
    result = run(GPU_BREAKS, proves_gpu_faults=False, max_run_restarts=3, **FOUR_NODES)
    assert result["ends_needlessly"]


def test_without_a_spare_a_restart_neither_waits_nor_reserves_anything_else(monkeypatch):
    monkeypatch.setattr(launcher.failed_nodes, "_settled_free_gpus", None)
    assert_goes_on(run(Fault("kill", "train", 2, 60.0, 0.0, 0.0), cells=1, servers=1, spares=0), restarts=1)


def test_an_avoided_node_replaces_one_that_is_lost_later():
    crashes = [Fault("kill", "train", 2, 60.0, 0.0, target) for target in (0.0, 0.9)]
    lost = Fault("node_lost", "train", 5, 60.0, math.inf, 0.0)
    result = run(*crashes, lost, cells=2, spares=2)
    assert_goes_on(result, restarts=1)
    assert result["rollouts"] >= run(*crashes, cells=2, spares=2)["rollouts"] - 1


@pytest.mark.parametrize("kind", ["kill", "cuda_error", "node_lost"])
def test_a_run_starts_over_before_its_first_checkpoint(kind):
    result = run(replace(GPU_BREAKS, kind=kind), cells=1, servers=1, colocate=True, save_interval=20)
    assert_goes_on(result, restarts=1, rollouts=10)
    assert result["start_overs"] == 1


def test_live_cells_are_not_given_up_for_a_start_over():
    """The links stall for longer than --recovery-timeout in the second step of a rollout, when the cells cannot save."""
    outage = Fault("fabric_stalls", "train", 2, 7 * MINUTE, HOUR, 0.0)
    result = run(outage, cells=2, steps=2, save_interval=20, on_cell_failure="wait")
    assert_goes_on(result, restarts=0, rollouts=6)


ONE_CELL = dict(cells=1, servers=1, colocate=True)
BUSY_PORT = Fault("port_in_use", "launch", 0, 0.0, 0.0, 0.0)
REQUEUE = Fault("driver_killed", "train", 2, 60.0, 0.0, 0.0)


@pytest.mark.parametrize("save_interval", [1, 20], ids=["with a checkpoint", "without"])
@pytest.mark.parametrize(
    "faults",
    [
        [BUSY_PORT],
        [Fault("ecc_abort", "start", 0, 60.0, math.inf, 0.0)],
        [replace(REQUEUE, kind="port_in_use"), REQUEUE],
        [Fault("ecc_abort", "start", 1, 60.0, math.inf, 0.0), REQUEUE],
    ],
    ids=["a port", "a GPU", "requeued, a port", "requeued, a GPU"],
)
def test_an_operators_launch_outlives_a_failed_start(faults, save_interval):
    assert_goes_on(run(*faults, save_interval=save_interval, **ONE_CELL), restarts=1, rollouts=10)


@pytest.mark.parametrize(("minutes", "restarts"), [(5, 4), (30, 6)])
def test_the_pauses_outlast_a_storage_outage(minutes, restarts):
    death = Fault("kill", "train", 2, 60.0, 0.0, 0.0)
    outage = replace(death, kind="outage", duration_s=minutes * MINUTE)
    assert_goes_on(run(outage, death, **ONE_CELL), restarts, rollouts=10)


def test_a_run_stays_on_the_nodes_that_train_although_processes_die_there():
    hangs = Fault("starts_hang", "train", 2, 45.0, math.inf, 0.0)
    kills = [Fault("kill", "train", number, 45.0, 0.0, 0.0) for number in (5, 7, 9)]
    result = run(hangs, *kills, seed=1, hours=6, **FOUR_NODES)
    assert result["ending"] == "" and sum("did not come up" in loss for loss in result["losses"]) <= 1


def test_a_bad_sample_in_the_only_cell_ends_the_run_after_one_restart():
    result = run(Fault("bad_input", "generate", 2, 0.0, 0.0, 0.0), cells=1)
    assert result["restarts"] == 1 and "Rollout 2 has raised the same exception again" in result["ending"]


@pytest.mark.parametrize("layout", [dict(servers=1), dict(debug_train_only=True)], ids=str)
def test_an_error_in_the_first_generation_is_no_failed_start(monkeypatch, layout):
    monkeypatch.setattr(World, "_generate", mock.Mock(side_effect=RuntimeError("the data lack a key")))
    result = run(cells=1, **layout)
    assert result["restarts"] == 0 and result["ending"].endswith("h: the data lack a key")
