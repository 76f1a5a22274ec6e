"""`doctor` applies the plugin's patches to the real framework, whose Python cannot run the engine."""

import subprocess
import sys

import pytest
from installed_framework import start
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.doctor.cli import run_probe


@pytest.mark.contract
def test_a_tested_framework_passes():
    facts = run_probe(None, "framework", FRAMEWORK)
    assert facts["import"] == "", facts
    refused = [option for option, obstacle in facts["obstacles"].items() if obstacle]
    assert facts["tested"] and facts["unread_files"] == [], facts
    assert refused == (["--max-rollouts-ahead"] if IS_MILES else []), facts


def test_a_missing_patch_target_is_named():
    code = f"""from {FRAMEWORK}.backends.megatron_utils import model; del model.train_one_step
from trainer_hooks.doctor.probe import framework; facts = framework("{FRAMEWORK}")
print(facts["obstacles"]["--num-trainer-cells"], facts["obstacles"]["--true-on-policy"], sep="\\n")"""
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=280)
    assert ["train_one_step" in line for line in output.splitlines()[-2:]] == [True, True], output


def test_the_launcher_refuses_the_engine_on_the_frameworks_megatron(dense, monkeypatch):
    monkeypatch.setenv("TESTBED_IMPORTS_ENGINE", "1")
    words = options(dense, *live_options(dense), "--rollout-backend", "megatron", generates=True)
    error = alone(start, words).error
    assert "cannot import the engine (" in error and "megatron.core" in error, error
    assert "add --rollout-python DIR/bin/python" in error
