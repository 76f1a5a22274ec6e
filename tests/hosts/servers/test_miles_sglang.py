"""Miles v0.2.1 under the launcher, with real SGLang servers on their own GPUs."""

import re

import pytest
import sglang_servers
from experiment import QUICK, Experiment
from framework_runs import LIMIT_S, forks, job_processes, with_word

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit

pytestmark = [pytest.mark.only("miles"), pytest.mark.slow, pytest.mark.timeout(LIMIT_S)]
STOPPED = 130
SCRIPT = f"""{" ".join(sglang_servers.OPTIONS)} --rollout-num-gpus 2 --custom-rm-path experiment.reward --num-rollout 200
    {QUICK}"""


def test_a_killed_cell_and_a_killed_server_are_replaced_within_the_launch(tmp_path, monkeypatch):
    """The cell is the one that broadcasts the weights, so the other one must take the servers over."""
    job = make_job(tmp_path / "job")
    for name, value in (forks().variables | sglang_servers.job_variables()).items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=4) as nodes:
        run = Experiment(job, tmp_path, nodes.environment, SCRIPT, gpus=2)
        with run.launched("--num-trainer-cells 2 --inject-fault before_vote:SIGKILL:trainer:0@1", STOPPED):
            run.until(lambda: any(event["trainer_cell"] == 1 and event["ok"] for event in run.events("refit")))
            servers = with_word("sglang.launch_server", job_processes())
            next(process for process in servers if process.cmdline()[2] == "sglang.launch_server").kill()
            run.until_replaced(updates=3)
            run.stop()
    assert len(run.events("run_started")) == 1
    assert [event["rollout_id"] for event in run.events("accepted")] == list(range(run.events()[-1]["saved"] + 1))
    (problem,) = audit(run.events()).problems  # The test itself has killed the server.
    assert re.fullmatch(r"event \d+: server \d died \(exit\) without an injected fault", problem)
    assert max(run.metrics("train/train_rollout_logprob_abs_diff").values()) < 1e-5
