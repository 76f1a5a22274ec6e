"""In slime's own trainer, cells detect diverged weights and non-finite gradients, and abandon a lost step early."""

from types import SimpleNamespace

import cells
import pytest
import torch
import worlds

from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")


class FaultyActor(worlds.TrainActor):
    def corrupt_weights(self):
        next(self.model[0].parameters()).data.view(torch.int32)[0, 0] ^= 1
        self.weights_backuper.backup("actor")

    def corrupt_gradients(self):
        next(self.model[0].parameters()).register_hook(lambda gradient: gradient * torch.nan)


class WaitsForTheAbort(worlds.TrainActor):
    """In the first attempt, cell 0 records each training micro-batch and holds it until the driver aborts the step."""

    def init(self, *arguments, **options):
        def before_forward(module, inputs):
            if torch.is_grad_enabled() and (self.cell, self._attempt) == (0, 1):
                with open(f"{self.args.output_dir}/forward_passes", "a") as file:
                    file.write(".")
                self.cells._link.gone.result(60)

        start = super().init(*arguments, **options)
        self.model[0].register_forward_pre_hook(before_forward)
        return start


@pytest.mark.parametrize(
    ("fault", "size", "words"), [("corrupt_weights", 1, "weights"), ("corrupt_gradients", 2, "finite")]
)
def test_only_the_faulty_cell_is_removed(dense, tmp_path, monkeypatch, capsys, fault, size, words):
    monkeypatch.setattr(cells, "TrainActor", FaultyActor)
    with cells.cells_of(dense, tmp_path, rollouts=1, size=size) as (group,):
        assert "Memory estimate for the actor" in capsys.readouterr().err
        getattr(group.cells.cells[1].actors[-1], fault).remote().result(60)
        group.async_train(0, [SimpleNamespace(inner=cells.whole_batch(group, 0))])
        assert all(weight.isfinite().all() for weight in group._one("weights")[0].values())
    (death,) = [event for event in read_events(tmp_path / "events.jsonl") if event.kind == "cell_dead"]
    assert death["cell"] == 1 and words in str(death.fields)


def test_a_cell_of_two_ranks_abandons_a_lost_step_and_redoes_it_exactly(experts, tmp_path, monkeypatch):
    options = ("--offload-train", "--expert-model-parallel-size", "2")
    baseline = cells.train_in_cells(experts, tmp_path / "baseline", *options, size=2, rollouts=1)
    monkeypatch.setattr(cells, "TrainActor", WaitsForTheAbort)
    faults = ["forward:SIGKILL:trainer:1@0"]
    run = cells.train_in_cells(experts, tmp_path / "killed", *options, size=2, rollouts=1, faults=faults, wait=True)
    assert (run.problems, run.counts["cell_dead"]) == ([], 1)
    assert (tmp_path / "killed/forward_passes").read_text() == "..", "each rank ran one of its two micro-batches"
    assert [worlds.distance(baseline.weights[0], weights) for weights in run.weights] == [0, 0]
