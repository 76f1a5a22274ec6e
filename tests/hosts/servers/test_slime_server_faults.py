"""slime's `train.py` with real servers goes on without a checkpoint when its router or all of its servers die."""

import pytest
from framework_runs import LIMIT_S, PYTHON, running

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")


@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize("layout", ["", "--colocate"], ids=["separate", "colocated"])
def test_the_run_goes_on_when_the_router_and_then_all_servers_die(layout, tmp_path):
    output = tmp_path / "run"
    log = tmp_path / "log"
    options = f"""--scenarios router-killed all-servers-lost --num-rollout 4 --rollout-python {PYTHON}
        --output-dir {output} {layout}"""
    with running(make_job(tmp_path / "job", rollouts=4), log, *options.split(), program="scenarios") as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["rollout_id"] for event in events if event.kind == "weight_versions"] == [0, 1, 2, 3]
    assert "the trainers send them again" in log.read_text()
