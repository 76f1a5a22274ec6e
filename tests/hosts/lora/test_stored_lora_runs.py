"""A LoRA run that an earlier release was training resumes, and no run deletes the script's adapters."""

import tarfile

import pytest
import torch
from lora_runs import Run
from stored_framework_runs import LORA, STORED, continue_lora
from test_lora_runs import check_same_adapter, pytestmark  # noqa: F401

from trainer_hooks.audit import audit


@pytest.mark.parametrize("release", ["373a6b7", "1898d3d", "348bd976"])
def test_a_run_of_an_earlier_release_resumes(release, tmp_path):
    with tarfile.open(STORED / f"{release}-lora-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    run = continue_lora(Run(tmp_path / "job", tmp_path / "a", script=None))
    check_same_adapter(run.adapter(2), torch.load(tmp_path / "finished.bin"), run.adapter(1))
    assert audit(run.events()).problems == []
    assert [event["lost_rollouts"] for event in run.events("restored")] == [[2]]


@pytest.mark.slow
def test_cells_keep_the_adapters_that_miles_alone_keeps(tmp_path):
    with tarfile.open(STORED / "1898d3d-lora-run.tar.xz") as tar:  # Only its model and its samples are needed.
        tar.extractall(tmp_path, filter="data")
    options = f"""{LORA} --load-debug-rollout-data {tmp_path}/a/samples/2.pt --disable-rollout-global-dataset
        --num-rollout 5 --save-interval 2 --save-retain-interval 2"""
    commands = {"alone": options.replace("--num-trainer-cells 1", ""), "cells": f"{options} --recovery-save-interval 1"}
    for name, command in commands.items():
        run = Run(tmp_path / "job", tmp_path / name, script=None).train(command, servers=0, launcher=name == "cells")
        assert sorted(int(path.name[5:]) for path in run.directory.glob("saved/iter_*")) == [1, 3, 4], name
