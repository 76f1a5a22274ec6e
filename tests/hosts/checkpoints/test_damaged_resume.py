"""The launcher refuses to resume from the framework's own checkpoint if one of its files is cut short."""

import os

import pytest
from framework_runs import LIMIT_S, forks
from killed_runs import KilledRun

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(4 * LIMIT_S)]


def test_a_cut_file_is_named_without_a_restart(tmp_path, monkeypatch):
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=1) as nodes:
        options = "--num-rollout 2 --save-interval 1 --heartbeat-misses 120"
        run = KilledRun(
            make_job(tmp_path / "job", rollouts=2), tmp_path, nodes.environment, ["actor"], *options.split()
        )
        run.start()
        run.finish()

        logged = (tmp_path / "events.jsonl").read_bytes()
        shard = max(path_of(tmp_path / "actor", 1).glob("*.distcp"), key=os.path.getsize)
        for file in (position_file(tmp_path / "actor", 1), shard):  # The error names a checkpoint's own files first.
            os.truncate(file, file.stat().st_size // 2)
            run.log.unlink()
            run.start()
            status, output = run.driver.wait(LIMIT_S), run.log.read_text()
            assert status == 2 and f"error: The checkpoint of rollout 1 cannot be loaded: {file} " in output, output
            assert "To continue from a checkpoint" in output and "(restart 1 of" not in output
            assert (tmp_path / "events.jsonl").read_bytes() == logged
