"""In the framework's own trainer, the survivors abandon a lost step early and redo it exactly."""

import os
import signal
import time

import cells
import pytest
import torch
import worlds

from tests.chaos.testbed.no_gpu import FRAMEWORK

PIPELINE = ("--pipeline-model-parallel-size", "2")


def interrupted(training, passes):
    class Interrupted(worlds.TrainActor):
        """Cell 1 dies once cell 0 is in its first training or logprob pass, which lasts until the step is aborted."""

        def init(self, *arguments, **options):
            def before_forward(module, inputs):
                if self._attempt != 1 or torch.is_grad_enabled() != training:
                    return
                if self.cell == 1:
                    while not passes.exists():
                        time.sleep(0.01)
                    os.kill(os.getpid(), signal.SIGKILL)
                with passes.open("a") as file:
                    file.write(".")
                self.cells._link.gone.result(60)

            start = super().init(*arguments, **options)
            self.model[0].register_forward_pre_hook(before_forward)
            return start

    return Interrupted


@pytest.mark.parametrize(
    ("training", "size", "more", "passes"),
    [
        pytest.param(False, 1, (), 1, id="logprobs"),
        pytest.param(False, 2, PIPELINE, 3, id="logprobs-PP", marks=pytest.mark.only("slime")),
        pytest.param(True, 2, (*PIPELINE, "--overlap-grad-reduce"), 3, id="training-PP"),
    ],
)
def test_survivors_stop_at_the_first_opportunity(dense, reference, tmp_path, training, size, more, passes):
    if FRAMEWORK == "slime":  # Miles needs Megatron Bridge to load this reference, so it stops in the old logprobs.
        more = (*more, "--use-kl-loss", "--kl-loss-coef", "0.5", "--ref-load", str(reference))
    options = dict(size=size, rollouts=1, wait=True)
    baseline = cells.train_in_cells(dense, tmp_path / "baseline", *more, **options)
    run = cells.train_in_cells(
        dense, tmp_path / "killed", *more, actor=interrupted(training, tmp_path / "passes"), **options
    )
    assert (run.problems, run.counts["cell_dead"]) == ([], 1)
    assert len((tmp_path / "passes").read_text()) == passes
    assert [worlds.distance(baseline.weights[0], weights) for weights in run.weights] == [0, 0]
