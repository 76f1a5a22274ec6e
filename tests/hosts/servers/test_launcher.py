"""The real launcher in front of slime, on Ray, with a real router and real servers."""

import pytest
from framework_runs import LIMIT_S
from launched import PROTECTED, train

from trainer_hooks.audit import audit
from trainer_hooks.events.log import iter_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(LIMIT_S + 60)]


@pytest.mark.contract
def test_cells_survive_the_death_of_the_sending_cell_and_of_a_server(tmp_path):
    faults = "--inject-fault refit:SIGKILL:trainer:0@0 --inject-fault convert:SIGKILL:rollout:1@1"
    train(tmp_path, f"--num-trainer-cells 2 --use-fault-tolerance {faults} {PROTECTED}", 3)
    assert (tmp_path / "job/protected").exists()
    report = audit(iter_events(tmp_path / "events/events.jsonl"), heals=1)
    assert report.problems == [] and report.counts["cell_dead"] == 2


def test_rollouts_with_a_token(tmp_path):
    train(tmp_path, f"--rollout-num-gpus 1 {PROTECTED}", 2)
    assert (tmp_path / "job/protected").exists()
