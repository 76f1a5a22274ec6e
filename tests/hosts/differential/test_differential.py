"""With trainer cells, a run trains as the framework alone does. Run these with `pytest --transformer-engine`."""

import functools
import importlib
import logging

import numpy as np
import pytest
import torch
from drawn_options import RESTART, Trial, draw

pytestmark = [pytest.mark.only("slime"), pytest.mark.transformer_engine]


@pytest.fixture(scope="session")
def models(tmp_path_factory):
    return tmp_path_factory.mktemp("models")


@pytest.fixture
def make(models, tmp_path):
    """Provide the job of a trial."""
    return functools.partial(importlib.import_module("trial_runs").Job.make, root=models, directory=tmp_path)


def differences(job):
    return importlib.import_module("comparison").compare(job).differences


#: Each of these has padding, and has found a fault.
CASES = {
    "router bias": {"model": "moe", "layout": "dp", "router loss": "aux_loss", "memory": "recomputed"},
    "mtp": {"model": "mtp", "layout": "dp", "death": "after_step", "after a death": "wait"},
    "reinforce++": {"estimator": "reinforce++", "layout": "dp", "memory": "offloaded", "save": "no optimizer"},
}


@pytest.mark.parametrize("case", CASES)
def test_cells_train_as_the_framework_alone(make, case):
    assert differences(make(Trial(CASES[case]))) == []


@pytest.mark.parametrize(
    "choices",
    [
        {"layout": "tp", "average": "by token", "loss": "tis", "batching": "dynamic", "death": "after_step"},
        {"layout": "pp", "estimator": "gspo", "memory": "offloaded", "optimizer": "clipped", "cells": "3"},
    ],
    ids=lambda choices: choices["layout"],
)
def test_skipping_zero_advantages_changes_no_state(make, choices):
    assert differences(make(Trial(choices | {"samples": "some without advantage"}))) == []


def test_cells_distill_a_teacher_beside_a_reference_model(make):
    choices = {"teacher": "megatron", "loss": "kl loss", "dtype": "float32", "after a death": "wait"}
    job = make(Trial(choices | {"death": "after_step"}))
    assert differences(job) == []
    earlier_steps = len(job.metrics("alone"))
    with job.alone("--opd-kl-coef", "0") as without_distillation:
        without_distillation.train(0)
    first_losses = [job.metrics("alone")[step]["train/loss"] for step in (0, earlier_steps)]
    assert abs(first_losses[0] - first_losses[1]) > 1e-3, "the teacher must change the loss"


@pytest.mark.parametrize("seed", range(2))
def test_drawn_options_in_bfloat16(make, seed):
    trial = Trial(draw(seed).choices | {"dtype": "bfloat16"})
    assert differences(make(trial, seed=seed)) == []


def test_three_cells_agree_in_float32(make):
    """Scaling by a power of two hides gradients that are rounded to bfloat16, so the test needs three cells."""
    assert differences(make(Trial({"dtype": "float32", "cells": "3", "after a death": "wait"}))) == []


def test_stale_samples_end_no_run(make):
    """All samples of the first rollout are masked, and one of the second."""
    job = make(Trial({"model": "mtp", "estimator": "reinforce++"}))
    for rollout, stale in enumerate((slice(None), slice(1))):
        saved = torch.load(job.directory / f"{rollout}.pt")
        for sample in saved["samples"][stale]:
            sample |= {"remove_sample": True, "loss_mask": [0] * sample["response_length"]}
        torch.save(saved, job.directory / f"{rollout}.pt")
    with job.in_cells() as cells:
        cells.train(0)
        cells.train(1)
        states = cells.states()
    assert len(states) == 2 and all(np.isfinite(values).all() for values in states[0].values())
    assert [row["train/grad_norm"] > 0 for row in job.metrics("cells")] == [False, False, True]
    assert all(np.isfinite(list(row.values())).all() for row in job.metrics("cells"))


def test_a_state_that_no_heal_could_copy_ends_the_run_at_its_start(make):
    from inspected_actor import InspectedActor

    class Streaming(InspectedActor):
        """Frees the master weights, as an optimizer does that keeps them on disk."""

        def init(self, *arguments, **options):
            start = super().init(*arguments, **options)
            self.optimizer.param_groups[0]["params"][0].untyped_storage().resize_(0)
            return start

    job = make(Trial({}))
    with pytest.raises(RuntimeError, match="could not be replaced.*has no memory.*--max-cell-restarts 0"):
        with job.in_cells(actor=Streaming):
            pass


def test_a_restart_rejects_weights_that_have_changed_on_disk(make, caplog):
    job = make(Trial({"save": "no optimizer"}))
    with caplog.at_level(logging.WARNING), job.in_cells() as cells:
        for rollout in range(RESTART):
            cells.train(rollout)
        cells.save(RESTART - 1)
        weights = next(
            values for (kind, name), values in cells.states()[0].items() if kind == "weight" and "word" in name
        )
    assert "--no-save-optim: a restart" in caplog.text
    saved = torch.from_numpy(weights[:16]).bfloat16().view(torch.uint8).numpy().tobytes()
    (shard,) = (path for path in job.directory.glob("saved/iter_*/*.distcp") if saved in path.read_bytes())
    shard.write_bytes(shard.read_bytes().replace(saved, bytes([saved[0] ^ 1]) + saved[1:]))
    with pytest.raises(Exception, match="has loaded other weights"), job.in_cells():
        pass
