"""Slow storage and deaths during a save cost neither a cell nor a checkpoint, and a replacement loads none."""

import sys
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from fake_framework import SLIME, faked, table
from train_groups import PATIENT, group_of

from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.cells.supervision import save_watch
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import directories as checkpoint_dirs
from trainer_hooks.frameworks.checkpoints import record
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.rank import hooks, moved_reference
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Target
from trainer_hooks.runs import folders


def finish_checkpoint(directory, rollout):
    path = checkpoint_dirs.path_of(directory, rollout)
    path.mkdir(exist_ok=True)
    (path / "metadata.json").write_text("{}")


def test_a_save_may_outlast_its_limit_while_its_files_grow(tmp_path, monkeypatch):
    sizes = iter(range(1, 10**6))
    monkeypatch.setattr(save_watch, "_size", lambda directories: next(sizes))
    with group_of(2, tmp_path / "log", timeouts=replace(PATIENT, save_stall_s=0.04)) as (group, _):
        for cell in group.live:
            cell.actors[0].worker.save_model = lambda rollout, force_sync: time.sleep(0.3) or "saved"
        assert RoleSaver(SimpleNamespace(save=str(tmp_path)), group).save(0, force_sync=True) == ["saved"]
        assert [cell.incarnation for cell in group.live] == [1, 1]


def test_a_complete_checkpoint_is_kept_when_another_cell_repeats_the_save(tmp_path):
    with group_of(2, tmp_path / "log") as (group, _):
        first, second = (cell.actors[0].worker for cell in group.live)
        first.save_model = lambda rollout, force_sync: finish_checkpoint(tmp_path, rollout) or first.die()
        second.save_model = lambda rollout, force_sync, keep_checkpoint=False: keep_checkpoint
        assert RoleSaver(SimpleNamespace(save=str(tmp_path)), group).save(3, force_sync=True) == [True]
    assert folders.tracked(tmp_path) == 3


def test_an_asynchronous_save_is_repeated_when_its_cell_dies(tmp_path):
    with group_of(2, tmp_path / "log") as (group, log):
        first, second = group.live
        first.actors[0].worker.save_model = lambda rollout, force_sync: None
        second.actors[0].worker.save_model = lambda rollout, force_sync: finish_checkpoint(tmp_path, rollout)
        saver = RoleSaver(SimpleNamespace(save=str(tmp_path), async_save=True), group)
        saver.save(3, force_sync=False)
        group.mark_dead(first, DeathCause(DeathKind.EXIT))
        saver.finalize()
    kinds = [event.kind for event in read_events(log.path) if event.kind in ("checkpoint", "checkpoint_failed")]
    assert kinds == ["checkpoint_failed", "checkpoint"] and folders.tracked(tmp_path) == 3


@pytest.mark.parametrize("awaits_heal", [False, True])
def test_a_replacement_loads_no_checkpoint(awaits_heal, monkeypatch):
    loads = []
    model = SimpleNamespace(load_checkpoint=lambda: loads.append("model"), save_checkpoint=print)
    actor = SimpleNamespace(load_checkpoint=lambda: loads.append("reference"))
    monkeypatch.setitem(sys.modules, "fake_model", model)
    monkeypatch.setitem(sys.modules, "fake_actor", actor)
    rows = {name: Target("fake_model", name) for name in ("load_checkpoint", "save_checkpoint")}
    use_adapter(faked(SLIME, targets=table(**rows, load_other_checkpoint=Target("fake_actor", "load_checkpoint"))))
    hooks._checkpoints(SimpleNamespace(loads_frozen_weights=False, awaits_heal=awaits_heal))
    model.load_checkpoint()
    actor.load_checkpoint()
    assert loads == ([] if awaits_heal else ["model", "reference"])


def test_a_stage_with_other_layers_of_the_same_shapes_has_another_record_of_its_optimizer(monkeypatch):
    monkeypatch.setattr(record, "dist", SimpleNamespace(get_rank=lambda: 1, get_world_size=lambda: 4))
    monkeypatch.setattr(record, "_parallel_position", tuple)
    moments = {"/exp_avg": torch.ones(2)}
    part, checksum = record._optimizer_part(moments, [6, 7])
    state = {"args": SimpleNamespace(trainer_cell_record={"optimizer": {part: checksum}})}
    state["optimizer"] = {"exp_avg": torch.zeros(2)}
    record._verify_optimizer(SimpleNamespace(load="saved"), state, list(moments), [8, 9])
    with pytest.raises(record.CheckpointDamaged):
        record._verify_optimizer(SimpleNamespace(load="saved"), state, list(moments), [6, 7])


def test_an_updated_reference_model_of_another_layout_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(moved_reference, "weights_part", lambda chunks: (1, 2))
    args = SimpleNamespace(load=str(tmp_path), ref_update_interval=2)
    Settings(args).loaded_reference = "reference"
    (tmp_path / "iter_0000002/reference").mkdir(parents=True)
    with pytest.raises(CheckpointDamaged, match="for another model parallelism"):
        moved_reference.saved_reference(args, 2, [], {})
