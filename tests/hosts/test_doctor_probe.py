"""`doctor` applies the plugin's patches to the real framework."""

import subprocess
import sys

import pytest

from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.doctor.cli import run_probe


@pytest.mark.every_release
def test_a_tested_framework_passes():
    facts = run_probe(None, "framework", FRAMEWORK)
    assert [facts.get(name) for name in ("import", "rollouts", "cells", "true_on_policy")] == [""] * 4, facts
    assert facts["tested"] and not any(facts["obstacles"].values()) and facts["unread_files"] == [], facts


def test_a_missing_patch_target_is_named():
    code = f"""from {FRAMEWORK}.backends.megatron_utils import model; del model.train_one_step
from trainer_hooks.doctor.probe import framework; facts = framework("{FRAMEWORK}")
print(facts["cells"], facts["true_on_policy"], sep="\\n")"""
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=280)
    assert ["train_one_step" in line for line in output.splitlines()[-2:]] == [True, True], output
