"""Each feature gets through the launcher's parsing and patches, with default options and without --trust-training-step."""

import re

import pytest
from framework_modules import framework_module
from installed_framework import start
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options

pytestmark = pytest.mark.contract

ENGINE = "--rollout-backend megatron"
CELLS = "--num-trainer-cells 2 --actor-num-gpus-per-node 2"
STARTS = {
    "engine": ENGINE,
    "engine with fault tolerance": f"{ENGINE} --use-fault-tolerance",
    "cells with SGLang": f"{CELLS} --rollout-backend sglang",
    "colocated cells with partial rollouts": f"{ENGINE} {CELLS} --colocate --partial-rollout",
    "true on policy in cells": f"{ENGINE} {CELLS} --true-on-policy",
    "lean steps": f"{ENGINE} {CELLS} --lean-steps --use-kl-loss --kl-loss-coef 0 --low-memory-logprobs",
}


@pytest.fixture
def launch(dense, tmp_path):
    for name in ("utils.arguments", "backends.megatron_utils.actor", "backends.sglang_utils.sglang_engine"):
        framework_module(name)  # The forked processes share the import.
    reference = f"--ref-load {dense}/hf" * (FRAMEWORK == "slime")

    def launch(line):
        more = f"{line} {reference} --output-dir {tmp_path}/run".split()
        return alone(start, options(dense, *live_options(dense), *more, generates=True))

    return launch


@pytest.mark.parametrize("name", STARTS)
def test_a_feature_starts(launch, name):
    started = launch(STARTS[name])
    assert started.error == ""
    assert name != "lean steps" or re.search(r"Lean steps: +on", started.messages), started.messages


def test_what_is_unsupported_gets_one_line(launch):
    error = launch(f"{ENGINE} --prefill-num-servers 1").error
    assert "prefill-decode disaggregation is not supported" in error and "\n" not in error


@pytest.mark.only("miles")
def test_the_engine_starts_beside_an_fsdp_trainer(dense):
    line = f"""--train-backend fsdp --hf-checkpoint {dense}/hf --prompt-data prompts.jsonl --num-rollout 1 --colocate
        --rollout-batch-size 2 --n-samples-per-prompt 2 --global-batch-size 4 {ENGINE}"""
    assert alone(start, line.split()).error == ""
