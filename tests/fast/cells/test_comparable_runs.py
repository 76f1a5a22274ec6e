"""What a simulated fault costs depends neither on the order of threads nor on a few seconds, so releases are comparable."""

import pytest
from simulation import user_runs
from simulation.patching import simulated
from simulation.plan import Fault
from simulation.user_plans import user_plan

#: A rollout takes about a minute, of which the save is a quarter.
TIMES = dict(step_s=5.0, generate_s=40.0, save_s=10.0, start_s=60.0)


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


@pytest.mark.parametrize("seed", range(3))
def test_a_weight_update_waits_for_no_poll_of_the_servers(seed):
    events = []
    user_runs.play(seed, user_plan(hours=0.2, cells=2, servers=1, **TIMES), events.append)
    seconds = [event["seconds"] for event in events if event.kind == "phase" and event["phase"] == "update"]
    assert len(seconds) > 5 and seconds == pytest.approx([1.0] * len(seconds), abs=0.01)


@pytest.mark.parametrize("delay_s", [2.0, 10.0, 30.0], ids=["in a step", "in a save", "in a generation"])
@pytest.mark.parametrize(
    ("phase", "cause", "limit_s"), [("train", "hang", 1200), ("refit", "hang", 1320), ("save", "stalled_save", 600)]
)
def test_a_hang_of_the_last_cell_costs_its_phases_timeout_whenever_it_is_due(
    monkeypatch, delay_s, phase, cause, limit_s
):
    monkeypatch.setattr(user_runs, "HANGING_PHASES", {phase: 1})
    hang = Fault("hang", "train", 2, delay_s, 0.0, 0.0)
    result = user_runs.play(0, user_plan(hang, hours=(limit_s + 600) / 3600, cells=1, servers=1, **TIMES))
    assert (result["violation"], result["deaths"], result["restarts"]) == ("", {cause: 1}, 1)
    assert limit_s < result["longest_gap_s"] < limit_s + 300  # That includes a start and two generations.
