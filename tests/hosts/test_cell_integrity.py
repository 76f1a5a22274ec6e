"""The framework's own trainer reports diverged weights and non-finite gradients in its votes."""

from types import SimpleNamespace

import cells
import pytest
import torch
import worlds

from trainer_hooks.log import read_events

pytestmark = pytest.mark.only("slime")


class FaultyActor(worlds.TrainActor):
    def corrupt_weights(self):
        next(self.model[0].parameters()).data.view(torch.int32)[0, 0] ^= 1
        self.weights_backuper.backup("actor")

    def corrupt_gradients(self):
        next(self.model[0].parameters()).register_hook(lambda gradient: gradient * torch.nan)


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
