"""The framework's `train.py` on Ray with cells of two ranks, whose first ranks relay the votes."""

import pytest
from framework_runs import LIMIT_S, running

from tests.chaos.testbed.job import NO_PROMPTS
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime", "miles-v0.1.0")


@pytest.mark.timeout(LIMIT_S + 60)
def test_a_cell_of_two_ranks_takes_over_the_samples_of_a_dead_one(dense, tmp_path):
    options = f"""--num-rollout 2 {NO_PROMPTS} --num-trainer-cells 2 --trainer-cell-size 2
        --max-cell-restarts 0 --inject-fault forward:SIGKILL:trainer:1@1 --output-dir {tmp_path}"""
    with running(dense, log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    assert [event["cell"] for event in events if event.kind == "cell_dead"] == [1]
    assert [event["rollout_id"] for event in events if event.get("decision") == "discard"] == [1]
