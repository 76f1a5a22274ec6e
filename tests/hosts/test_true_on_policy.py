"""--true-on-policy in front of the frameworks, with the GPU kernels in Triton's interpreter."""

import argparse
import json
import os
import runpy
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, PLAIN_PYTHON
from launched import train
from worlds import Harness, TrainActor, World, answers, call, distance, weights, without_failures

from megatron_rollout.config import ConfigError
from trainer_hooks.audit import audit
from trainer_hooks.chaos.random_trials import _SERVER_MODULES
from trainer_hooks.chaos.testbed import forks
from trainer_hooks.chaos.testbed.fork_servers import fork_servers
from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK, framework_module
from trainer_hooks.frameworks.args import add_launcher_arguments
from trainer_hooks.frameworks.on_policy import use_exact_training
from trainer_hooks.log import iter_events

ROOT = Path(__file__).parents[2]
SUPPORT = ROOT / "tests/fast/support"
#: The script's own init hook must still run. Few and short micro-batches save the interpreter's time.
INTERPRETED = f"--custom-megatron-init-path {__name__}.interpret --micro-batch-size 4 --data-pad-size-multiplier 8"
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"
EP2 = "--expert-model-parallel-size 2 --expert-tensor-parallel-size 1"
RECOMPUTE = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"
SITE = """
from trainer_hooks.chaos.testbed.forks import hand_over
hand_over()
from true_on_policy import use_interpreter
use_interpreter()
"""

pytestmark = pytest.mark.timeout(LIMIT_S + 60)


def interpret(args):
    """Run in each train actor. In a whole run, also write its metrics to a file."""
    runpy.run_path(str(SUPPORT / "true_on_policy.py"))["use_interpreter"]()
    if not args.save_debug_train_data:
        return
    trackers = framework_module({"miles": "utils.tracking_utils", "slime": "observability.logging_utils"}[FRAMEWORK])
    log = trackers.log

    def record(args, metrics, step_key):
        with Path(args.save_debug_train_data).parents[1].joinpath("metrics.jsonl").open("a") as file:
            file.write(json.dumps(metrics, default=float) + "\n")
        log(args, metrics, step_key)

    trackers.log = record


@pytest.fixture(scope="module")
def interpreted_servers(tmp_path_factory):
    """Run the servers' kernels in the interpreter, which their fork server has set up."""
    directory = tmp_path_factory.mktemp("interpreted")
    (directory / "sitecustomize.py").write_text(SITE)
    paths = os.pathsep.join(map(str, (directory, SUPPORT, ROOT / "plugins", ROOT)))
    with (
        fork_servers({PLAIN_PYTHON: _SERVER_MODULES}, {"PYTHONPATH": paths}) as servers,
        pytest.MonkeyPatch.context() as patch,
    ):
        python, variables = directory / "python", f"PYTHONPATH={paths} {forks.VARIABLE}={servers.directory}"
        python.write_text(f'#!/bin/sh\n[ "$2" = sglang_router ] || export {variables}\nexec {PLAIN_PYTHON} "$@"\n')
        python.chmod(0o755)
        patch.setattr("launched.PYTHON", python)
        yield


def launch(directory, options, rollouts=3, experts=0):
    """Run the framework's training script. Return all differences of old logprobs, and each logged metric's values."""
    make_job(directory / "job", rollouts=rollouts, experts=experts)
    sizes = "--rollout-batch-size 2 --global-batch-size 4 --rollout-max-response-len 4"
    train(directory, f"{INTERPRETED} {sizes} --rollout-temperature 0.8 {options}", rollouts)
    differences = []
    for path in (directory / "trained").iterdir():
        saved, columns = torch.load(path, weights_only=False), ("log_probs", "rollout_log_probs")
        data = saved.get("rollout_data") or {name: [sample[name] for sample in saved["samples"]] for name in columns}
        differences.append(torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"]))
    logged = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    steps = {row["train/step"]: row for row in logged if "train/loss" in row}
    return torch.cat(differences), lambda name: [steps[step][f"train/{name}"] for step in sorted(steps)]


def assert_exact(differences, metric):
    """Each of the three rollouts has two steps. Only the second one is off-policy."""
    assert len(differences) >= 3 * 8 and not differences.any()
    assert metric("train_rollout_logprob_abs_diff") == metric("train_rollout_logprob_max_diff") == [0.0] * 6
    assert metric("ppo_kl")[0::2] == [0.0] * 3 and all(metric("ppo_kl")[1::2])


def gpus(trainer, server):
    """The testbed gives Ray two GPUs more than --trainer-cell-size."""
    sizes = f"--actor-num-gpus-per-node {trainer} --rollout-num-gpus {server} --rollout-num-gpus-per-engine {server}"
    return f"--trainer-cell-size {max(1, trainer + server - 2)} {sizes}"


SLIME_LAYOUTS = {
    "ep2-from-tp2": (8, f"{gpus(2, 2)} {EP2} {RECOMPUTE} --micro-batch-size 2"),
    "pp2-from-tp4": (0, f"{gpus(2, 4)} --pipeline-model-parallel-size 2 --micro-batch-size 2"),
    "tp2-from-tp1": (0, f"{gpus(2, 1)} {TP2} {RECOMPUTE} --rollout-top-p 0.9 --sglang-speculative-algorithm NGRAM"),
}


@pytest.mark.only("slime")
@pytest.mark.parametrize("layout", SLIME_LAYOUTS)
def test_slime_trains_on_the_bits_of_its_rollouts(tmp_path, interpreted_servers, layout):
    experts, options = SLIME_LAYOUTS[layout]
    assert_exact(*launch(tmp_path, f"--true-on-policy {options}", experts=experts))


@pytest.mark.only("slime")
def test_cells_of_tp1_stay_exact_for_a_server_of_tp2_when_one_is_killed(tmp_path, interpreted_servers):
    cells = "--num-trainer-cells 2 --on-cell-failure wait --inject-fault before_vote:SIGKILL:trainer:1@1"
    assert_exact(*launch(tmp_path, f"--true-on-policy {cells} --micro-batch-size 2 --rollout-num-gpus-per-engine 2"))
    assert audit(iter_events(tmp_path / "events/events.jsonl"), heals=1).problems == []


@pytest.mark.only("slime")
def test_without_the_option_the_logprobs_differ(tmp_path, interpreted_servers):
    differences, metric = launch(tmp_path, gpus(1, 1), rollouts=1)
    assert differences.any() and any(metric("train_rollout_logprob_abs_diff"))


@pytest.mark.only("miles-rl")
def test_miles_own_flag_means_the_same(tmp_path, interpreted_servers):
    assert_exact(*launch(tmp_path, f"--true-on-policy-mode {gpus(2, 1)} {TP2}"))


class Recording(TrainActor):
    def compute_log_prob(self, iterators, *rest, **options):
        found = super().compute_log_prob(iterators, *rest, **options)
        tokens = iterators[0].rollout_data["tokens"]
        self.found = {tuple(t.tolist()): p.tolist() for t, p in zip(tokens, found["log_probs"], strict=True)}
        return found

    def logprobs(self):
        return self.found


def exact_arguments(args, *options):
    given = ["--true-on-policy", "--rollout-backend", "megatron", *options]
    vars(args).update(vars(add_launcher_arguments(argparse.ArgumentParser()).parse_args(given)))
    use_exact_training(FRAMEWORK, args)


def train_once(job, options, ranks=1, dp=1, exact=True):
    """Return the old logprobs by sample, the gradient norms, and the weights before and after one rollout."""
    with Harness(job, *f"{INTERPRETED} {options} --actor-num-gpus-per-node {ranks}".split()) as host:
        if exact:
            exact_arguments(host.args)
        host.worlds = [World(Recording, host.args, ranks, host.log, "actor")]
        without_failures(answers(host.worlds))
        (start,) = weights(host.worlds)
        call(host.worlds, "train", 0, host.batch(0, dp_size=dp))
        logprobs = {tokens: row for found in call(host.worlds, "logprobs")[0] for tokens, row in found.items()}
        norms = [m["train/grad_norm"] for m in call(host.worlds, "metrics")[0][0] if "train/grad_norm" in m]
        return logprobs, norms, start, weights(host.worlds)[0]


@pytest.mark.only("slime")
@pytest.mark.parametrize(
    ("job", "options", "ranks", "dp"),
    [
        ("dense", "--tensor-model-parallel-size 4 --sequence-parallel", 4, 1),  # The model has two KV heads.
        ("experts", f"{EP2} {RECOMPUTE} --moe-router-load-balancing-type aux_loss --moe-aux-loss-coeff 0.1", 2, 2),
        ("experts", f"{TP2} --expert-model-parallel-size 4 --expert-tensor-parallel-size 1", 4, 2),
    ],
)
def test_layouts_change_no_logprob_and_the_option_no_gradient(request, job, options, ranks, dp):
    directory = request.getfixturevalue(job)
    options += " --make-vocab-size-divisible-by 2"  # Without the option, padding of the vocabulary changes the softmax.
    logprobs, norms, start, end = train_once(directory, options, ranks, dp)
    assert len(logprobs) == 16 and logprobs == train_once(directory, "")[0]
    other_logprobs, other_norms, _, other_end = train_once(directory, options, ranks, dp, exact=False)
    assert other_logprobs != logprobs
    assert len(norms) == 2 and norms == pytest.approx(other_norms, rel=1e-4)
    assert distance(start, end) > 1e-3 and distance(end, other_end) < 1e-5


def test_what_is_not_covered_is_rejected_by_name(experts):
    args = Harness(experts).args
    vars(args).update(context_parallel_size=2, fp8="e4m3", lora_rank=8, use_rollout_routing_replay=True)
    vars(args).update(expert_tensor_parallel_size=2, tensor_model_parallel_size=16)
    with pytest.raises(ConfigError) as error:
        exact_arguments(args)
    names = "--context-parallel-size --fp8 --lora-rank --use-rollout-routing-replay --expert-tensor-parallel-size 16"
    assert len(error.value.problems) == 6 and all(name in str(error.value) for name in names.split())
