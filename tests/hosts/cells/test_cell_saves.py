"""Hangs and deaths around slime's real saves and pipeline stages."""

import os
import signal
import time

import pytest
import worlds
from cells import cells_of, rollout_data

from trainer_hooks.events.log import read_events
from trainer_hooks.runs import folders

pytestmark = pytest.mark.only("slime")


def train(group, rollout):
    group.async_train(rollout, rollout_data(group, rollout))


def logged(output, kind, field):
    return [event[field] for event in read_events(output / "events.jsonl") if event.kind == kind]


def test_a_hung_cell_does_not_take_a_pipelined_one_with_it(dense, tmp_path):
    class Hangs(worlds.TrainActor):
        def train(self, rollout_id, *arguments, **options):
            if self.cell == 1 and rollout_id == 1:
                for _ in range(10):  # The healthy cell's first stage stands still for longer than the hung cell.
                    time.sleep(0.5)
                    self.moved()
                time.sleep(1000)
            return super().train(rollout_id, *arguments, **options)

    options = "--pipeline-model-parallel-size", "2", "--cell-progress-timeout", "20"
    with cells_of(dense, tmp_path, *options, size=2, actor=Hangs) as (group,):
        train(group, 0)
        group.cells._policy = type(group.cells._policy)(max_restarts=0)
        train(group, 1)
        assert logged(tmp_path, "cell_dead", "cell") == [1]


def test_a_complete_checkpoint_is_not_written_again(dense, tmp_path):
    saves = tmp_path / "saved"

    class DiesAfterSave(worlds.TrainActor):
        def save_model(self, rollout_id, **options):
            super().save_model(rollout_id, **options)
            if self.cell == 0:
                (saves / "done").touch()
                (saves / folders.TRACKER).write_text("")
                os.kill(os.getpid(), signal.SIGKILL)

    with cells_of(dense, tmp_path, "--save", str(saves), "--save-interval", "1", actor=DiesAfterSave) as (group,):
        train(group, 0)
        group.save_model(0)
    newest = max(path.stat().st_mtime for path in saves.glob("iter_0000000/*"))
    assert newest <= (saves / "done").stat().st_mtime and folders.tracked(saves) == 0


def test_an_asynchronous_save_survives_its_cell(dense, tmp_path):
    saves = tmp_path / "saved"
    options = "--save", str(saves), "--save-interval", "1", "--async-save", "--use-persistent-ckpt-worker"
    with cells_of(dense, tmp_path, *options) as (group,):
        train(group, 0)
        group.save_model(0)
        while folders.tracked(saves) is None:
            time.sleep(0.2)
            group.saver.finalize()
        train(group, 1)
        group.save_model(1)
        group.cells.cells[0].actors[0].end()
        train(group, 2)
        assert folders.tracked(saves) == 1
    assert logged(tmp_path, "checkpoint", "checkpoint") == ["iter_0000000", "iter_0000001"]
