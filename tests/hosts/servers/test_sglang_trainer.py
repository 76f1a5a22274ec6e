"""The built-in trainer with two cells and real SGLang servers, which somebody else starts and restarts."""

import json
import os
import signal
import subprocess
import time
from collections import Counter

import pytest
import sglang_faults
import sglang_servers
from environment import ROOT
from framework_runs import LIMIT_S, PLAIN_PYTHON
from test_sglang_runs import EOS, deaths

from megatron_rollout.runtime.ray_utils import send_signal
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.fork_servers import fork_servers
from tests.chaos.testbed.train_host import WORDS
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(2 * LIMIT_S)]
SERVERS = 3
#: A server that dies in an update counts as dead only after the retries, so that fault comes before the long ones.
FAULTS = [
    "1-update-SIGKILL-scheduler",
    *(f"2-generate-SIGKILL-{part}" for part in sglang_faults.PARTS),
    *(f"3-generate-SIGSTOP-{part}" for part in sglang_faults.PARTS),
]
#: The trainer keeps each sample's tokens only in its reward function.
REWARD = """
import json, zlib

def reward(args, sample):
    with open(f"{args.output_dir}/ends.jsonl", "a") as file:
        print(json.dumps([sample.status.value, list(sample.tokens[-sample.response_length :])]), file=file)
    return zlib.crc32(bytes(list(sample.tokens))) % 3
"""


class Operator:
    """Runs the trainer, and restarts each server that it reports as dead."""

    def __init__(self, checkpoint, directory):
        self.checkpoint = checkpoint
        self.directory = directory
        self.ports = [sglang_servers.free_port() for _ in range(SERVERS)]
        self.servers = [self.start(number) for number in range(SERVERS)]
        self.restarts = 0

    def start(self, number):
        log = self.directory / f"server-{number}.log"
        return sglang_servers.start(self.checkpoint, log, self.ports[number], "--watchdog-timeout", "15")

    def events(self):
        path = self.directory / "run/events.jsonl"
        return read_events(path) if path.exists() else []

    def restart_dead_servers(self):
        dead = [event["cell"] for event in self.events() if event.kind == "cell_dead" and event["side"] == "rollout"]
        for number in dead[self.restarts :]:
            self.servers[number].kill()
            self.servers[number].wait()
            assert wait_until(lambda port=self.ports[number]: sglang_servers.is_free(port), 60, 0.1)
            self.servers[number] = self.start(number)
        self.restarts = len(dead)

    def train(self, variables, more):
        options = f"""--hf-checkpoint {self.checkpoint} --prompt-data prompts.jsonl --custom-rm-path rewards.reward
            --rollout-external-engine-addrs {" ".join(f"127.0.0.1:{port}" for port in self.ports)}
            --num-trainer-cells 2 --use-fault-tolerance --no-warm-spares --on-cell-failure wait --heartbeat-misses 120
            --lr 1e-3 --rollout-batch-size 4 --rollout-max-response-len 24 --output-dir {self.directory}/run {more}"""
        command = [PLAIN_PYTHON, "-m", "trainer_hooks.trainer", *options.split()]
        log, deadline = self.directory / "log", time.monotonic() + LIMIT_S
        with log.open("a") as file:
            run = subprocess.Popen(command, cwd=self.directory, env=os.environ | variables, stdout=file, stderr=file)
        try:
            while run.poll() is None and time.monotonic() < deadline:
                self.restart_dead_servers()
                time.sleep(0.5)
            assert run.poll() == 0, log.read_text()[-4000:]
        finally:
            run.terminate()
            run.wait()
        self.restart_dead_servers()
        assert audit(self.events()).problems == []


@pytest.fixture
def trainer_variables(tmp_path):
    """Those with which the trainer's processes find the reward function, and are forks of a preloaded one."""
    (tmp_path / "rewards.py").write_text(REWARD)
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps({"input": word}) + "\n" for word in WORDS))
    paths = ROOT / "tests/chaos/testbed/site", ROOT / "plugins", ROOT, tmp_path
    variables = {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    with fork_servers({PLAIN_PYTHON: ["tests.chaos.testbed.server_imports", "ray"]}, variables) as forks:
        yield variables | forks.variables


@pytest.fixture
def operator(dense, tmp_path, monkeypatch, request):
    """The parameter has the faults that the servers must meet."""
    monkeypatch.setenv(*sglang_faults.plan(tmp_path / "faults", getattr(request, "param", ())).popitem())
    monkeypatch.setenv("SGLANG_HEALTH_CHECK_TIMEOUT", "5")
    try:
        yield Operator(dense / "hf", tmp_path)
    finally:
        for pid in sglang_servers.forks().forks():
            send_signal(pid, signal.SIGKILL)


def largest_logprob_difference(directory):
    rows = map(json.loads, (directory / "run/metrics.jsonl").read_text().splitlines())
    return max(row["train/train_rollout_logprob_abs_diff"] for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("operator", [FAULTS], indirect=True, ids=["faults"])
def test_each_process_is_killed_and_stopped_and_a_server_dies_in_an_update(operator, tmp_path, trainer_variables):
    operator.train(trainer_variables, "--num-rollout 6 --n-samples-per-prompt 4")
    assert not list((tmp_path / "faults").iterdir())
    assert deaths(operator.events()) == {"rollout": len(FAULTS)}
    assert largest_logprob_difference(tmp_path) < 1e-5


def test_a_trainer_cell_dies_in_an_update_and_the_resumed_run_runs_ahead(operator, tmp_path, trainer_variables):
    """Responses of 24 tokens have quotas of 8. SGLang says `length` if the last token of a quota is the EOS."""
    saves = f"--save {tmp_path}/saved --save-interval 2 --enable-fault-injection"
    fault = "--inject-fault refit:SIGKILL:trainer:0@0"
    operator.train(trainer_variables, f"{saves} {fault} --num-rollout 2 --n-samples-per-prompt 4")
    assert largest_logprob_difference(tmp_path) < 1e-5
    (tmp_path / "run/ends.jsonl").unlink()
    ahead = "--max-rollouts-ahead 2 --use-tis --n-samples-per-prompt 16"
    operator.train(trainer_variables, f"{saves} {ahead} --load {tmp_path}/saved --num-rollout 6")
    assert deaths(events := operator.events()) == {"trainer": 1}
    assert [event["rollout_id"] for event in events if event.kind == "accepted"] == list(range(6))
    ends = Counter()
    for status, (*earlier, last) in map(json.loads, (tmp_path / "run/ends.jsonl").read_text().splitlines()):
        assert EOS not in earlier
        ends[len(earlier) + 1, status] += last == EOS
    print("ends:", +ends)
    assert ends[8, "completed"] + ends[16, "completed"] > 0
