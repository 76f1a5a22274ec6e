"""A LoRA run that an earlier release was training in Miles v0.1.0 resumes with its next prompts and its optimizer."""

import tarfile
from pathlib import Path

import pytest
import torch
from framework_modules import framework_module
from lora_runs import Run, distance
from stored_framework_runs import LORA, STORED
from test_lora_runs import pytestmark  # noqa: F401

from tests.chaos.testbed.job import ANSWERS, PROMPTS
from trainer_hooks.audit import audit


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Fail unless the next prompts are those of the stored samples, and return these."""
    stored = torch.load(Path(args.hf_checkpoint).parents[1] / f"a/samples/{rollout_id}.pt", weights_only=False)
    groups, samples = data_source.get_samples(PROMPTS), sorted(stored["samples"], key=lambda sample: sample["index"])
    drawn = [(sample.index, sample.prompt) for group in groups for sample in group]
    assert drawn == [(sample["index"], sample["prompt"]) for sample in samples], drawn
    samples = list(map(framework_module("utils.types").Sample.from_dict, samples))
    return [samples[first : first + ANSWERS] for first in range(0, len(samples), ANSWERS)]


@pytest.mark.parametrize(("release", "cells"), [("373a6b7", 1), ("1898d3d", 1), ("348bd976", 2)])
def test_a_run_of_an_earlier_release_resumes(release, cells, tmp_path):
    with tarfile.open(STORED / f"{release}-lora-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    run = Run(tmp_path / "job", tmp_path / "a", script=None)
    files = {path: path.read_bytes() for path in run.saves.glob("iter_*/**/*") if path.is_file()}
    run.train(
        f"""{LORA} --num-trainer-cells {cells} --debug-train-only --prompt-data {run.job}/prompts.jsonl --input-key prompt
        --rollout-function-path {__name__}.generate_rollout""",
        gpus=cells,
        servers=0,
    )
    before = torch.load(run.saves / "iter_0000001/adapter/adapter_model.bin")
    finished = torch.load(tmp_path / "finished.bin")  # That release has trained it from the same checkpoint.
    error, step = distance(run.adapter(2), finished), distance(before, finished)
    print(f"the next adapter is {error:.1e} from that of Miles v0.1.0, which has moved by {step:.1e}")
    assert error < step / 100
    assert audit(run.events()).problems == []
    assert [event["lost_rollouts"] for event in run.events("restored")] == [[2]]
    assert files == {path: path.read_bytes() for path in files}
