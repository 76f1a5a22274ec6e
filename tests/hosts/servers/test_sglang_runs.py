"""The README's command with two trainer cells and two real SGLang servers, in slime's own training script."""

import contextlib
import importlib
import json
import signal
import subprocess
import sys
import zlib
from collections import Counter
from pathlib import Path

import httpx
import pytest
import sglang_faults
import sglang_servers
import torch
from framework_runs import LIMIT_S, PYTHON, forks, lose_checkpoints

from megatron_rollout.runtime.fault_injection import arm_fault
from megatron_rollout.runtime.ray_utils import send_signal
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed import replayed
from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(2 * LIMIT_S)]
EOS = 1
SGLANG = " ".join(sglang_servers.OPTIONS)
#: A stopped process is noticed within a minute instead of five. As by default, a server's silence, which counts from its
#: next ping, reaches its limit well before the watchdog does. Each server gets requests, and so meets its faults.
IMPATIENT = "--rollout-silence-timeout 15 --sglang-watchdog-timeout 30 --router-policy round_robin"


async def reward(args, sample):
    return zlib.crc32(bytes(sample.tokens)) % 3


class Runs:
    """Runs the launcher as a command of its own, so that it can restart itself, on one Ray node."""

    def __init__(self, job, directory, environment):
        self.job = job
        self.directory = directory
        self.environment = environment

    def train(self, more, *, output="run", cells=2):
        """Run or resume the training script. Return all events of the run, whose audit must be clean."""
        script = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).with_name("train.py")
        live = live_options(self.job, cells)
        more = f"""--num-trainer-cells {cells} --num-gpus-per-node 4 --no-warm-spares --heartbeat-misses 120 --lr 1e-2
            --micro-batch-size 4 --custom-rm-path {__name__}.reward --output-dir {self.directory / output} {more}"""
        given = options(
            self.job, *live[live.index("--router-prometheus-host") :], *more.split(), gpus=cells, generates=True
        )
        command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script, *given]
        log = self.directory / f"{output}.log"
        with log.open("a") as file:
            run = subprocess.run(command, env=self.environment, stdout=file, stderr=file, timeout=LIMIT_S)
        assert run.returncode == 0, log.read_text()[-4000:]
        assert wait_until(lambda: not sglang_servers.forks().forks(), 60, 0.2), "SGLang's processes outlive the run"
        events = read_events(self.directory / output / "events.jsonl")
        assert audit(events).problems == []
        return events


@contextlib.contextmanager
def runs(job, directory, faults=()):
    """Yield `Runs` whose SGLang servers must meet all of `faults`."""
    variables = forks().variables | sglang_servers.job_variables() | sglang_faults.plan(directory / "faults", faults)
    with pytest.MonkeyPatch.context() as patches:
        for name, value in variables.items():
            patches.setenv(name, value)
        try:
            with local_nodes(gpus=4) as nodes:
                yield Runs(job, directory, nodes.environment)
        finally:
            for pid in sglang_servers.forks().forks():
                send_signal(pid, signal.SIGKILL)
    assert not list((directory / "faults").iterdir())


def deaths(events):
    return Counter(event["side"] for event in events if event.kind == "cell_dead")


def largest_logprob_difference(directory, rollouts):
    """Compare the trainer's logprob of each trained token with the rollout's."""
    paths = list(directory.iterdir())
    assert {int(path.name.partition("-")[0]) for path in paths} == set(range(rollouts))
    differences = []
    for path in paths:
        saved, columns = torch.load(path, weights_only=False), ("log_probs", "rollout_log_probs")
        data = saved.get("rollout_data") or {name: [sample[name] for sample in saved["samples"]] for name in columns}
        errors = torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"])
        differences.append(errors.abs().max().item())
    print("largest logprob difference:", max(differences))
    return max(differences)


def kill_cell_0_in_its_next_update(args, *_):
    """Runs in the trainers before each step. With --inject-fault, the audit would accept no other death."""
    marker = Path(args.output_dir, "armed")
    if args.trainer_cell.index == 0 and not marker.exists():
        marker.touch()
        arm_fault("refit", "SIGKILL")


def train_through(faults, job, directory, more=""):
    """Train synchronously, check the servers' weights and why they were replaced, and return the events."""
    rollouts = max(int(fault.partition("-")[0]) for fault in faults)
    more += (
        f" {SGLANG} {IMPATIENT} --num-rollout {rollouts} --save-debug-train-data {directory}/trained/{{rollout_id}}.pt"
    )
    with runs(job, directory, faults) as cluster:
        events = cluster.train(more)
    causes = "\n".join(str(event.fields) for event in events if event.kind == "cell_dead")
    stopped = Counter(fault.endswith("http") for fault in faults if "SIGSTOP" in fault)
    assert (causes.count("answered no request"), causes.count("generated nothing")) == (stopped[True], stopped[False])
    assert not any(event.get("masked") for event in events)
    assert largest_logprob_difference(directory / "trained", rollouts) < 1e-5
    return events


@pytest.mark.slow
@pytest.mark.parametrize("update", ["", "--colocate"], ids=["broadcast", "colocated"])
def test_deaths_in_weight_updates_and_each_process_killed_and_stopped(dense, tmp_path, update):
    """slime repeats an update that has failed."""
    faults = [
        "1-generate-SIGSTOP-scheduler", "1-generate-SIGSTOP-detokenizer",
        "2-generate-SIGKILL-scheduler", "2-generate-SIGKILL-detokenizer",
        "4-update-SIGKILL-scheduler", "4-generate-SIGKILL-http", "4-generate-SIGSTOP-http",
    ]  # fmt: skip
    more = f"""{update} --save {tmp_path}/saved --save-interval 1
        --custom-megatron-before-train-step-hook-path {__name__}.kill_cell_0_in_its_next_update"""
    events = train_through(faults, dense, tmp_path, more)
    assert len({event["version"] for event in events if event.kind == "refit" and not event["ok"]}) == 2
    restarts = [event["lost_rollouts"] for event in events if event.kind == "restored"]
    assert restarts == [] and deaths(events) == {"trainer": 1, "rollout": 7}


@pytest.mark.slow
def test_responses_that_run_ahead_end_at_their_end_also_after_a_resume(dense, tmp_path):
    """Responses of 24 tokens have quotas of 8. SGLang says `length` if the last token of a quota is the EOS."""
    more = f"""{SGLANG} {IMPATIENT} --max-rollouts-ahead 2 --use-tis --lr 1e-3 --n-samples-per-prompt 16
        --global-batch-size 64 --num-rollout 5 --save {tmp_path}/saved --save-interval 3"""
    with runs(dense, tmp_path, ["2-generate-SIGKILL-scheduler"]) as cluster:
        cluster.train(f"{more} --save-debug-rollout-data {tmp_path}/samples/first-{{rollout_id}}.pt")
        lose_checkpoints(tmp_path / "run/events.jsonl", tmp_path / "saved", 4)  # That of 2 has two open rollouts.
        events = cluster.train(f"{more} --save-debug-rollout-data {tmp_path}/samples/resumed-{{rollout_id}}.pt")
    assert deaths(events) == {"rollout": 1}
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[3, 4]]
    batches = [torch.load(path, weights_only=False)["samples"] for path in (tmp_path / "samples").iterdir()]
    assert list(map(len, batches)) == [64] * 7
    ends = Counter()
    for sample in sum(batches, []):
        *earlier, last = sample["tokens"][-sample["response_length"] :]
        assert EOS not in earlier
        ends[sample["response_length"], sample["status"]] += last == EOS
    print("ends:", +ends)
    assert ends[8, "completed"] + ends[16, "completed"] > 0
    assert ends[8, "truncated"] + ends[16, "truncated"] == 0


def rollout_with_greedy_tokens(args, rollout_id, data_source, evaluation=False):
    """Record what the servers generate, and return the synthetic samples, so that every run trains alike."""
    router = f"http://{args.sglang_router_ip}:{args.sglang_router_port}"
    (server,) = httpx.get(f"{router}/workers", trust_env=False).json()["workers"]
    replies = [sglang_servers.greedy(server["url"], list(range(first, first + 5)), 24) for first in range(3, 35, 4)]
    Path(args.output_dir, f"greedy-{rollout_id}.json").write_text(json.dumps(replies))
    return replayed.generate_rollout(args, rollout_id, data_source, evaluation)


@pytest.mark.slow
def test_both_backends_generate_alike_after_the_same_two_weight_updates(dense, tmp_path):
    def greedy(backend, rollout):
        replies = json.loads((tmp_path / backend / f"greedy-{rollout}.json").read_text())
        versions, tokens, logprobs = zip(*replies, strict=True)
        assert set(versions) == {str(rollout + 1)}
        return tokens, torch.tensor(logprobs)

    more = f"--num-rollout 3 --lr 1e-3 --rollout-function-path {__name__}.rollout_with_greedy_tokens"
    ours = f"--rollout-backend megatron --rollout-python {PYTHON} --rollout-kv-cache-gb 0.01"
    with runs(dense, tmp_path) as cluster:
        cluster.train(f"{more} {SGLANG}", output="sglang", cells=1)
        cluster.train(f"{more} {ours}", output="megatron", cells=1)
    (tokens, logprobs), (own_tokens, own_logprobs) = greedy("sglang", 2), greedy("megatron", 2)
    print("largest logprob difference:", (own_logprobs - logprobs).abs().max().item())
    assert own_tokens == tokens != greedy("sglang", 0)[0]
    assert (own_logprobs - logprobs).abs().max() < 1e-4
