"""The launcher corrects or refuses each wrong result of the framework alone, on exactly the releases that have it."""

import asyncio
from argparse import Namespace

import pytest
import torch
from environment import RELEASE
from framework_modules import framework_module
from installed_framework import start
from moe_job import make_moe_job
from one_step import batch_of, make_job, started, step_alone
from scripts import alone
from worlds import call, weights

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.adapter import installed_adapter
from trainer_hooks.frameworks.checkpoints.directories import TRACKER
from trainer_hooks.frameworks.init_hooks import add_init_hook
from trainer_hooks.frameworks.options.inherited_faults import handle_inherited_faults

OLD_MILES = "miles-v0.1.0"
METRICS = f"--get-mismatch-metrics --custom-tis-function-path {installed_adapter(FRAMEWORK).tis_module}"
RESUME = "--load {saved} --save {saved} --save-interval 1"
#: By framework, options with upstream's number and the releases that refuse them. The others are harmless neighbors.
CASES = {
    "slime": {
        f"{METRICS}.icepop_function": (2591, ["slime-v0.4.0"]),
        f"{METRICS}.vanilla_tis_function": (2591, ["slime-v0.4.0"]),
        f"{METRICS}.icepop_function --use-tis": (0, []),
        "--advantage-estimator ppo --spec slime_plugins.models.qwen3_5_vl get_qwen3_5_vl_model_provider": (
            2450,
            ["slime-v0.4.0"],
        ),
        "--rm-type boxed_math": (4443, ["slime-v0.4.0", "slime-main"]),
        "--rm-type boxed_f1": (0, []),
    },
    "miles": {
        f"{METRICS}.icepop_function": (2591, [OLD_MILES, "miles-v0.2.1"]),
        f"{METRICS}.icepop_function --use-tis": (0, []),
        "--spec miles_plugins.models.glm5.glm5 get_glm5_spec": (3715, [OLD_MILES]),
        "--use-rollout-routing-replay --qkv-format bshd --micro-batch-size 2": (3146, [OLD_MILES]),
        "--use-rollout-routing-replay --qkv-format bshd": (0, []),
        f"{RESUME} --lr-decay-style cosine": (4530, [OLD_MILES]),
        f"{RESUME} --lr-warmup-iters 2": (4530, [OLD_MILES]),
        f"{RESUME} --lr-decay-style cosine --use-checkpoint-opt_param-scheduler": (0, []),
        f"{RESUME} --megatron-to-hf-mode bridge": (2682, [OLD_MILES]),
        "--rm-type boxed_math": (4443, [OLD_MILES]),
    },
}[FRAMEWORK]


@pytest.mark.contract
@pytest.mark.parametrize("given", CASES)
def test_a_wrong_result_is_refused_with_upstreams_number(dense, tmp_path, given):
    (tmp_path / TRACKER).write_text("3")
    number, releases = CASES[given]
    error = alone(start, options(dense, *given.format(job=dense, saved=tmp_path).split(), gpus=2)).error
    if RELEASE in releases:
        assert f"#{number}); " in error and error.count("#") == 1, error
    else:
        assert "#" not in error and "Traceback" not in error, error


@pytest.mark.parametrize("rm_type", ["boxed_math", "boxed_deepscaler", "boxed_dapo"])
def test_a_boxed_reward_is_refused_only_where_it_fails_the_right_answer(rm_type):
    sample = framework_module("utils.types").Sample(response="<think></think>It is \\boxed{7}.", label="7")
    args = Namespace(rm_type=rm_type, custom_rm_path=None)
    reward = asyncio.run(framework_module("rollout.rm_hub").async_rm(args, sample))
    is_right = (reward["score"] if isinstance(reward, dict) else reward) == 1
    assert is_right == (RELEASE not in CASES["--rm-type boxed_math"][1])


@pytest.mark.only(OLD_MILES)
@pytest.mark.parametrize("more", ["", "--low-memory-logprobs"])
def test_the_logprob_difference_does_not_depend_on_which_logprobs_the_loss_takes(tmp_path, more):
    job = make_job(tmp_path)
    right = step_alone(job, more)
    corrected = step_alone(job, f"{more} --use-rollout-logprobs", prepare=handle_inherited_faults)
    for name in ("actor train/train_rollout_logprob_abs_diff", "actor train/train_rollout_kl"):
        assert corrected.metrics[name] == pytest.approx(right.metrics[name], rel=1e-5) and right.metrics[name] > 0.01
    assert corrected.gradient_error(step_alone(job, f"{more} --use-rollout-logprobs")) == 0


@pytest.mark.only(OLD_MILES)
@pytest.mark.parametrize("is_corrected", [False, True])
def test_the_correction_for_lora_keeps_the_routers_biases(tmp_path, is_corrected):
    (fault,) = (fault for fault in installed_adapter(FRAMEWORK).faults if fault.upstream.endswith("#4709"))
    assert fault.is_in_source()
    biased = "--moe-router-score-function sigmoid --moe-router-enable-expert-bias --moe-router-bias-update-rate 0.01"
    prepare = (lambda args: add_init_hook(args, fault.correction)) if is_corrected else (lambda args: None)
    with started(make_moe_job(tmp_path, rollouts=1), biased, prepare=prepare) as host:
        (before,) = weights(host.worlds)
        call(host.worlds, "train", 0, batch_of(host))
        (after,) = weights(host.worlds)
    biases = [name for name in before if name.endswith("expert_bias")]
    assert biases and all(torch.equal(before[name], after[name]) for name in biases) == is_corrected
