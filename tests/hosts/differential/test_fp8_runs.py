"""FP8 training in the framework's own trainer, in cells. Run these with `pytest --transformer-engine`."""

import importlib

import pytest
from drawn_options import OPTIONS, Trial

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.transformer_engine]

FP8 = ("--fp8-format", "e4m3", "--data-pad-size-multiplier", "32")
KILL = ("--inject-fault", "before_vote:SIGKILL:trainer:1@0")


@pytest.fixture
def make(tmp_path_factory, tmp_path):
    """Provide a function that makes a job, whose cells wait for a replacement."""
    models = tmp_path_factory.getbasetemp() / "fp8-models"

    def make(name, cells="2"):
        trial = Trial({"after a death": "wait", "cells": cells})
        return importlib.import_module("trial_runs").Job.make(trial, models, tmp_path / name)

    return make


def norms_in_cells(job, *options):
    """Train two rollouts, and return the gradient norms of their three steps."""
    with job.in_cells(*FP8, *options) as cells:
        cells.train(0)
        cells.train(1)
    report = audit(read_events(job.directory / "run/events.jsonl"))
    assert [problem for problem in report.problems if "run_finished" not in problem] == []
    assert report.counts.get("cell_dead", 0) == (KILL[0] in options)
    norms = [row["train/grad_norm"] for row in job.metrics("cells")]
    assert len(norms) == 3 and all(0 < norm < 10 for norm in norms)
    return norms


@pytest.mark.parametrize("recipe", ["blockwise", "tensorwise"])
def test_a_heal_within_a_step_keeps_the_gradient_of_fp8_weights(make, recipe):
    options = "--fp8-recipe", recipe, "--fp8-param-gather"
    expected = norms_in_cells(make("unharmed"), *options)
    assert norms_in_cells(make("healed"), *options, *KILL) == expected


def test_one_cell_with_delayed_scaling_has_the_frameworks_gradients(make, monkeypatch):
    monkeypatch.setitem(OPTIONS["cells"], "1", "")
    job = make("single", cells="1")
    with job.alone(*FP8) as alone:
        alone.train(0)
        alone.train(1)
    assert norms_in_cells(job) == pytest.approx([row["train/grad_norm"] for row in job.metrics("alone")], rel=1e-4)
