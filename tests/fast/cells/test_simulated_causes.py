"""On a simulated clock, a failure is blamed on its cause, a start that hangs ends, and a slow healthy one does not."""

import math
import re

import pytest
from simulation import cluster, kernel
from simulation.patching import simulated
from simulation.plan import Fault
from simulation.user_plans import HOUR, MINUTE, user_plan
from simulation.user_runs import UserWorld, play

pytestmark = pytest.mark.e2e

COLOCATED = dict(colocate=True, servers=1)


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


def fault(kind, phase="generate", occurrence=0, *, delay_s=45.0, duration_s=2 * MINUTE):
    return Fault(kind, phase, occurrence, delay_s, duration_s, 0.0)


def run(*faults, hours=3, **layout):
    """Return the figures of a run that has broken no rule, with the events of all its launches."""
    usual = dict(cells=1, servers=2, save_interval=5, step_s=3 * MINUTE, generate_s=6 * MINUTE, start_s=4 * MINUTE)
    events = []
    result = play(1, user_plan(*faults, hours=hours, **usual | layout), events.append)
    assert not result["violation"], result["violation"]
    return result | {"events": events}


def logged(result, kind):
    return [event for event in result["events"] if event.kind == kind]


def blames_a_node(result):
    return bool(logged(result, "nodes_suspected")) or any(one["outcome"] == "failed" for one in logged(result, "place"))


@pytest.mark.parametrize("layout", [{}, COLOCATED, dict(cells=2), dict(cells=2, overlaps=True)])
def test_a_nan_reward_costs_one_restart_and_no_trained_rollout(layout):
    result = run(fault("nan_reward", occurrence=3), **layout)
    assert (result["restarts"], result["ending"], blames_a_node(result)) == (1, "", False)
    assert re.match(r"sample [34]\.0 has nan in `rewards`", result["losses"][0])
    assert [event["rollout_id"] for event in logged(result, "attempt")][:6] == list(range(6))


def test_a_reward_that_stays_nan_ends_the_run_after_one_restart():
    result = run(fault("nan_reward", occurrence=3, duration_s=math.inf))
    assert (result["restarts"], result["rollouts"], blames_a_node(result)) == (1, 3, False)
    assert "Rollout 3 has raised the same exception again" in result["ending"]


def test_a_damaged_checkpoint_is_not_loaded():
    result = run(fault("checkpoint_damaged", occurrence=6))
    assert (result["restarts"], blames_a_node(result)) == (0, False)
    assert "iter_0000004/common.pt is cut short" in result["ending"]


@pytest.mark.parametrize("size", [1, 2])
def test_an_error_in_the_users_code_makes_no_node_suspect(size):
    result = run(fault("bad_input", occurrence=6), size=size)
    assert "the same exception again" in result["ending"] and not blames_a_node(result)


def test_an_outage_of_the_storage_makes_no_node_suspect_and_an_unknown_cause_does():
    outage = fault("outage", occurrence=6, duration_s=10 * MINUTE)
    result = run(outage, fault("driver_killed", occurrence=6))
    assert result["restarts"] > 1 and not result["ending"] and not blames_a_node(result)
    assert blames_a_node(run(fault("kill", occurrence=6)))


def test_a_run_resumes_after_the_loss_of_its_lock():
    result = run(fault("lock_lost", occurrence=1), fault("driver_killed", occurrence=7))
    assert not result["ending"] and [one["checkpoint"] for one in logged(result, "restored")] == ["iter_0000004"]


@pytest.mark.parametrize("layout", [{}, COLOCATED, COLOCATED | dict(size=2, gpus_per_node=1)])
@pytest.mark.parametrize(
    "faults",
    [
        (fault("node_lost"), fault("node_lost", occurrence=1)),
        (fault("node_lost", "start"), fault("node_lost")),
        (fault("node_lost"), fault("port_in_use", delay_s=1.0)),
    ],
    ids=["in two first generations", "in a start and a generation", "and a busy port"],
)
def test_preemptions_before_the_first_step_are_not_blamed_on_the_command(faults, layout):
    result = run(*faults, **layout)
    assert (result["restarts"], result["ending"]) == (2, "") and result["rollouts"] > 10


def test_a_cell_that_can_never_train_still_gets_only_one_restart():
    result = run(fault("steps_crash", duration_s=math.inf))
    assert result["restarts"] == 1 and "has never trained" in result["ending"]


def test_a_first_server_that_never_listens_costs_a_little_over_the_start_timeout():
    result = run(fault("first_server_hangs", "launch"), **COLOCATED)
    assert (result["restarts"], result["ending"], blames_a_node(result)) == (1, "", True)
    assert "has logged no event" in result["losses"][0]
    assert HOUR < logged(result, "attempt")[0].time - 10 * MINUTE < 1.2 * HOUR


def test_the_timeout_of_a_cell_that_hangs_in_its_start_comes_first():
    result = run(fault("starts_hang", occurrence=1, duration_s=math.inf), spares=1, servers=0, hours=4)
    assert not result["ending"] and result["rollouts"] > 5
    assert result["restarts"] > 0 and not any("has logged no event" in loss for loss in result["losses"])


def assert_undisturbed(result, first_step_s):
    assert (result["restarts"], result["ending"]) == (0, "") and logged(result, "committed")[0].time > first_step_s


def test_a_start_may_wait_two_hours_for_its_gpus(monkeypatch):
    begin_placing = cluster.Cluster._begin_placing

    def place_late(self, group):
        kernel.current.later(2 * HOUR, lambda: begin_placing(self, group))

    monkeypatch.setattr(cluster.Cluster, "_begin_placing", place_late)
    assert_undisturbed(run(hours=4, start_s=50 * MINUTE), 2 * HOUR + 50 * MINUTE)


def test_each_event_of_a_slow_start_begins_its_time_anew(monkeypatch):
    """The servers, the cell and the first weight update each take most of an hour."""
    offload = UserWorld._offload

    def wait_for_the_servers(world, manager):
        kernel.sleep(55 * MINUTE * (world.phase == "launch"))
        offload(world, manager)

    monkeypatch.setattr(UserWorld, "_offload", wait_for_the_servers)
    assert_undisturbed(run(hours=4, start_s=55 * MINUTE, update_s=40 * MINUTE), 150 * MINUTE)


@pytest.mark.parametrize("layout", [{}, COLOCATED, dict(servers=0)])
def test_an_evaluation_and_a_rollout_may_take_three_hours_before_the_first_step(monkeypatch, layout):
    update = UserWorld._update

    def update_and_evaluate(world, group, manager):
        update(world, group, manager)
        if group.trained is None:
            world._enter("generate")
            world._generate(manager, 0)

    monkeypatch.setattr(UserWorld, "_update", update_and_evaluate)
    assert_undisturbed(run(hours=7, generate_s=3 * HOUR, **layout), 6 * HOUR)
