"""Miles' `train.py` restarts from its checkpoint after losing all trainer cells."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from framework_runs import LIMIT_S, forks

from tests.chaos.testbed.job import options
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(LIMIT_S + 60)
def test_the_launcher_resumes_after_the_last_cell_dies(dense, tmp_path, monkeypatch):
    import miles

    script, log = Path(next(iter(miles.__path__))).with_name("train.py"), tmp_path / "log"
    more = f"""--num-trainer-cells 1 --disable-rollout-global-dataset --save {tmp_path}/saved --save-interval 2
        --output-dir {tmp_path} --inject-fault before_vote:SIGKILL:trainer:0@2
        --global-batch-size 16 --lr-decay-style linear --lr-decay-iters 4 --min-lr 0"""
    command = [sys.executable, "-m", "trainer_hooks.miles", script, *options(dense, *more.split())]
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=1) as nodes, log.open("w") as output:
        run = subprocess.run(command, env=nodes.environment, stdout=output, stderr=output, timeout=LIMIT_S)
    assert run.returncode == 0, log.read_text()[-4000:]
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[2]]
    rows = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert [row["train/lr-pg_0"] for row in rows] == pytest.approx([7.5e-4, 5e-4, 2.5e-4])
