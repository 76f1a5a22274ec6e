"""slime's `train.py` on several Ray nodes, one of which stays broken."""

import pytest
from framework_runs import LIMIT_S, running

from trainer_hooks.audit import audit
from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.log import read_events

ROLLOUTS = 24


@pytest.mark.only("slime")
@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize(
    ("fault", "deaths"),
    [
        ("link-down", ["cut_off", "failed_heal"]),
        ("starts-hang", ["exit", "never_started"]),
        ("node-lost", None),  # The nodes share a machine, so the driver may see the processes end before Ray does.
    ],
)
def test_a_cell_leaves_a_node_that_stays_broken(fault, deaths, tmp_path):
    job = make_job(tmp_path / "job", rollouts=ROLLOUTS)
    output = tmp_path / "run"
    with running(job, log := tmp_path / "log", str(output), fault, str(ROLLOUTS), module="broken_nodes") as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")

    def logged(kind, field):
        return [event[field] for event in events if event.kind == kind]

    assert audit(events).problems == []
    assert logged("run_started", "resumed") == [False] and logged("attempt", "cells")[-1] == [0, 1]
    assert set(logged("cell_dead", "cell")) == {1}
    if deaths is None:
        assert logged("gpus_excluded", "places") == []
    else:
        assert logged("cell_dead", "cause") == deaths
        assert logged("gpus_excluded", "places") == [[[(output / fault).read_text(), 0]]]
        assert "The run has taken out this hardware" in log.read_text()
