"""slime's colocated `train.py` with real servers, when either side dies in a weight update."""

import pytest
from framework_runs import LIMIT_S, PYTHON, running, trained_samples

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")


@pytest.mark.timeout(LIMIT_S + 60)
def test_engines_serve_the_trainers_weights_after_a_cell_and_an_engine_die(tmp_path):
    """Cell 1 stays out, so cell 0 adopts its engine for several updates, in one of which that engine dies."""
    options = f"""--num-rollout 4 --rollout-python {PYTHON} --colocate --num-trainer-cells 2 --max-cell-restarts 0
        --inject-fault refit:SIGKILL:trainer:1@0 --inject-fault refit:SIGKILL:rollout:1@2 --output-dir {tmp_path}
        --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["trainer", "rollout"]
    adopted = [e["version"] for e in events if e.kind == "refit" and e["ok"] and e["rollout_cell"] > e["trainer_cell"]]
    assert adopted == [2, 3]
    for rollout in range(4):
        for sample in trained_samples(tmp_path / "trained" / f"{rollout}-cell0.pt"):
            assert (sample["log_probs"] - sample["rollout_log_probs"]).abs().mean() < 1e-5
