"""The framework's own script saves and restarts when a step keeps failing for longer than --recovery-timeout."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from framework_runs import LIMIT_S, forks

from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")

#: The timeout then no longer grows to three attempts, so two failures reach it.
_HASTE = "from trainer_hooks.cells import recovery_deadline\nrecovery_deadline.SLOWEST = 0\n"


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S + 60)
def test_the_run_restarts_from_its_last_trained_rollout(tmp_path, monkeypatch):
    job, log, script = make_job(tmp_path / "job", rollouts=4), tmp_path / "log", tmp_path / "train.py"
    package = Path(next(iter(importlib.import_module(FRAMEWORK).__path__)))
    script.write_text(_HASTE + package.with_name("train.py").read_text())
    more = f"""--num-rollout 4 --num-trainer-cells 2 --recovery-timeout 0.001 --output-dir {tmp_path}
        --save {tmp_path}/save --save-interval 100
        --inject-fault forward:exception:trainer:1@2 --inject-fault backward:exception:trainer:1@2"""
    command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script, *options(job, *more.split(), gpus=2)]
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=2) as nodes, log.open("w") as output:
        run = subprocess.run(command, env=nodes.environment, stdout=output, stderr=output, timeout=LIMIT_S)
    assert run.returncode == 0, log.read_text()[-4000:]
    assert re.search(r"--recovery-timeout. Most failures: trainer cell 1 .* rollout 1 \(restart 1", log.read_text())
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    commits = [(event["rollout_id"], event["step_index"]) for event in events if event.kind == "committed"]
    assert commits == sorted(set(commits)) and commits[-1][0] == 3, "no step is repeated"
