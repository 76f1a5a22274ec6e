"""A random chaos trial lets its last rollout begin only after the run has dealt with the faults."""

from types import SimpleNamespace

import pytest

from tests.chaos.schedules import Mishap, Schedule
from tests.chaos.testbed import random_trial

pytestmark = pytest.mark.only("slime")


def test_the_last_rollout_waits_until_the_run_has_noticed_the_death_of_a_killed_replacement(monkeypatch, tmp_path):
    """The status goes on listing a killed rank until its death is noticed."""
    schedule = Schedule(
        "tp", 2, True, False, "generate", (Mishap("rank-killed", 0), Mishap("replacement-killed", 0)), 0
    )
    cells = [{"state": "empty", "pids": [14, 15]}, {"state": "ready", "pids": [12, 13]}]
    killed = []
    monkeypatch.setattr(random_trial, "send_signal", lambda pid, _: killed.append(pid))
    monkeypatch.setattr(random_trial.Trial, "_start_driver", lambda _: None)
    monkeypatch.setattr(random_trial.Trial, "_cells", lambda _: cells)
    trial = random_trial.Trial(schedule, SimpleNamespace(add=lambda: None), [], tmp_path)
    trial._replacement_killed(0)
    trial._threads.shutdown()
    assert killed == [15] and not trial._cells_are_back()
    cells[0]["pids"] = [16, 17]
    assert trial._cells_are_back()
