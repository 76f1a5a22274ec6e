"""The launcher corrects or refuses each wrong result of the framework alone, on exactly the releases that have it."""

import asyncio
from argparse import Namespace

import pytest
from environment import RELEASE
from framework_modules import framework_module
from installed_framework import start
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.seam.adapter import installed_adapter

METRICS = f"--get-mismatch-metrics --custom-tis-function-path {installed_adapter(FRAMEWORK).tis_module}"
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
        f"{METRICS}.icepop_function": (2591, ["miles-v0.2.1"]),
        f"{METRICS}.icepop_function --use-tis": (0, []),
        "--rm-type boxed_math": (0, []),
    },
}[FRAMEWORK]


@pytest.mark.contract
@pytest.mark.parametrize("given", CASES)
def test_a_wrong_result_is_refused_with_upstreams_number(dense, given):
    number, releases = CASES[given]
    error = alone(start, options(dense, *given.split(), gpus=2)).error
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
