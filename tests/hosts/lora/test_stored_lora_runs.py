"""A LoRA run that an earlier release was training resumes, and ends with that release's adapter."""

import tarfile

import pytest
import torch
from lora_runs import Run
from stored_framework_runs import STORED, continue_lora
from test_lora_runs import check_same_adapter, pytestmark  # noqa: F401

from trainer_hooks.audit import audit


@pytest.mark.parametrize("release", ["373a6b7", "1898d3d"])
def test_a_run_of_an_earlier_release_resumes(release, tmp_path):
    with tarfile.open(STORED / f"{release}-lora-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    run = continue_lora(Run(tmp_path / "job", tmp_path / "a", script=None))
    check_same_adapter(run.adapter(2), torch.load(tmp_path / "finished.bin"), run.adapter(1))
    assert audit(run.events()).problems == []
    assert [event["lost_rollouts"] for event in run.events("restored")] == [[2]]
