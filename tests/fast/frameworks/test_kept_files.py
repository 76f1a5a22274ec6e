"""Sequences in which a run could lose files that the framework alone keeps. `test_save_walk.py` draws more at random."""

import json
import logging
import shutil
from concurrent.futures import Future
from pathlib import Path
from unittest import mock

import pytest
import ray
from megatron.core.dist_checkpointing import serialization
from saving_runs import STEPS, Killed, Script, abandoned, going_back_in_place, rollouts_in, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints import retention
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file
from trainer_hooks.frameworks.launcher import launch
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.settings import Settings


def alone_and_in_cells(tmp_path, sequence, **options):
    """Return what `sequence` returns for the framework alone, and what it returns in cells."""
    alone, cells = Script(tmp_path / "alone", **options), Script(tmp_path / "cells", **options)
    return sequence(alone, alone.run_alone, tmp_path / "alone"), sequence(cells, cells.run_in_cells, tmp_path / "cells")


def files(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def marked(directory):
    return [rollout for rollout in rollouts_in(directory) if (path_of(directory, rollout) / retention.MARKER).exists()]


def test_a_run_that_goes_on_in_its_backup_deletes_only_the_previous_checkpoint(tmp_path):
    def sequence(script, train, root):
        for _ in range(4):
            train(2)
            shutil.copytree(root / "save", root / "backup", dirs_exist_ok=True)
        shutil.rmtree(root / "save")
        script.options |= dict(load=f"{root}/backup", save=f"{root}/backup")
        train(2)
        return rollouts_in(root / "backup")

    assert alone_and_in_cells(tmp_path, sequence, save_retain_interval=2) == ([1, 3, 5, 9], [1, 3, 5, 9])


@pytest.mark.parametrize(("before", "after", "kept"), [(2, None, [3, 5]), (None, 2, [1, 5])])
def test_the_present_retain_interval_decides(tmp_path, before, after, kept):
    def sequence(script, train, root):
        train(4)
        script.options["save_retain_interval"] = after
        train(2)
        return rollouts_in(root / "save")

    assert alone_and_in_cells(tmp_path, sequence, save_retain_interval=before) == (kept, kept)


def test_the_scripts_adapters_are_never_deleted(tmp_path):
    script = Script(tmp_path, lora_rank=8, save_retain_interval=2, recovery_save_interval=1)
    script.run_in_cells(7)
    assert rollouts_in(tmp_path / "save") == [1, 3, 5, 6]


@pytest.mark.parametrize("load", ["second", "save"])
def test_another_runs_checkpoints_in_save_refuse_the_resume(tmp_path, load):
    script = Script(tmp_path, recovery_save_interval=1)
    script.run_in_cells(2)
    script.options["save"] = f"{tmp_path}/second"
    script.run_alone(6)
    script.options["load"] = f"{tmp_path}/{load}"
    before = files(tmp_path)
    with pytest.raises(ConfigError, match=f"--save {tmp_path}/second has the checkpoints of another run"):
        script.run_in_cells(2)
    assert files(tmp_path) == before


def test_a_run_that_an_earlier_release_began_before_the_last_checkpoint_in_its_save_waits_for_room(tmp_path):
    script = Script(tmp_path)
    script.run_alone(8)
    with going_back_in_place():
        script.run_in_cells(1, "--ckpt-step 3")
    with pytest.raises(ConfigError, match="iter_0000007 is complete, and no launch goes back in place"):
        script.run_in_cells(2, "--ckpt-step 3")
    for rollout in (5, 7):
        path_of(tmp_path / "save", rollout).rename(path_of(tmp_path, rollout))
    script.run_in_cells(2, "--ckpt-step 3")
    assert script.trainers["actor"].loaded == 3


def test_an_older_backup_in_save_does_not_roll_the_run_back(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(4)
    shutil.copytree(tmp_path / "save", tmp_path / "backup")
    script.run_in_cells(2)
    script.options |= dict(load=f"{tmp_path}/backup", save=f"{tmp_path}/backup")
    script.run_in_cells(0)
    assert script.trainers["actor"].loaded == 5


def test_a_position_without_a_checkpoint_does_not_prevent_a_recovery_save(tmp_path):
    script = Script(tmp_path, save_interval=10, recovery_save_interval=1)
    position_file(tmp_path / "save", 3).parent.mkdir(parents=True)
    position_file(tmp_path / "save", 3).write_text("of a killed launch")
    script.run_in_cells(4)
    assert rollouts_in(tmp_path / "save") == [3] and position_file(tmp_path / "save", 3).read_text() == "4 1"


def test_a_checkpoint_beside_the_positions_takes_its_number_although_the_roles_save_elsewhere(tmp_path):
    args = Script(tmp_path).parse()
    Settings(args).save_directories = (f"{tmp_path}/actor",)
    path_of(args.save, 1).mkdir(parents=True)
    assert [retention.taken_path(args, rollout) for rollout in (0, 1)] == [None, path_of(args.save, 1)]


def test_a_number_that_is_taken_for_one_role_is_skipped_by_both(tmp_path):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1, use_critic=True)
    path_of(tmp_path / "save", 1).mkdir(parents=True)
    script.run_in_cells(2)
    assert (marked(tmp_path / "save"), rollouts_in(tmp_path / "save_critic")) == ([0], [0])


def test_the_recovery_checkpoint_of_another_run_stays_with_its_position(tmp_path):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1)
    script.run_in_cells(3)
    before = weights_in(tmp_path / "save", 2), position_file(tmp_path / "save", 2).read_text()
    script.options["output_dir"] = f"{tmp_path}/second"
    script.run_in_cells(5)
    assert (weights_in(tmp_path / "save", 2), position_file(tmp_path / "save", 2).read_text()) == before


def test_a_marker_does_not_count_once_the_framework_alone_has_overwritten_its_checkpoint(tmp_path):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1)
    script.run_in_cells(2)
    shutil.copytree(tmp_path / "save", tmp_path / "copy")
    script.run_in_cells(1)
    shutil.copytree(path_of(tmp_path / "copy", 1), path_of(tmp_path / "save", 1))
    other = Script(tmp_path, load="initial", save=f"{tmp_path}/other")
    other.run_alone(2)
    shutil.copytree(path_of(tmp_path / "other", 1), path_of(tmp_path / "save", 1), dirs_exist_ok=True)
    script.run_in_cells(1)
    assert marked(tmp_path / "save") == [1, 3] and weights_in(tmp_path / "save", 1)


def test_the_marker_names_the_driver_and_the_scripts_previous_checkpoint(tmp_path):
    script = Script(tmp_path, recovery_save_interval=1)
    script.run_in_cells(5)
    marker = json.loads((path_of(tmp_path / "save", 4) / "for_recovery.json").read_text())
    assert marked(tmp_path / "save") == [4] and marker["follows"] == 3 and len(marker["identity"]) == 12


def test_megatron_does_not_call_a_marked_directory_corrupted(tmp_path, caplog):
    message = "Overwriting old incomplete / corrupted checkpoint..."
    assert message in Path(serialization.__file__).read_text()
    script = Script(tmp_path, recovery_save_interval=1)
    script.before_write = lambda trainer, rollout: logging.getLogger(serialization.__name__).warning(
        f"{message}{rollout}"
    )
    script.run_in_cells(2)
    assert caplog.messages == [f"{message}1"]


def test_a_checkpoint_that_only_one_role_has_completed_is_not_deleted_as_the_previous_one(tmp_path):
    script = Script(tmp_path, use_critic=True)
    script.run_in_cells(2)
    with mock.patch.object(script, "before_script_save", side_effect=[None, Killed]), pytest.raises(Killed):
        script.run_in_cells(2)  # Only the actor saves rollout 3.
    script.options |= dict(save_interval=6, save_retain_interval=6)
    script.run_in_cells(4)
    assert (rollouts_in(tmp_path / "save"), rollouts_in(tmp_path / "save_critic")) == ([1, 5], [5])
    assert list(abandoned(tmp_path / "save")) == [3]


def test_a_save_waits_for_the_deletion_of_its_directory(tmp_path, monkeypatch):
    pruner, args = retention.Pruner(), Script(tmp_path).parse()
    pruner.add_role("actor", args)
    pruner._deletions[path_of(args.save, 4)] = Future()
    monkeypatch.setattr(retention, "_DELETE_S", 0.01)
    with pytest.raises(TimeoutError, match="iter_0000004 cannot be saved"):
        pruner.begin_save("actor", 4, by_script=True, temporary=False, overwrites=True)


def test_a_restart_between_the_scripts_saves_leaves_no_extra_checkpoint(tmp_path):
    script = Script(tmp_path, save_interval=4, save_retain_interval=4, recovery_save_interval=1, use_critic=True)
    for _ in range(4):
        script.run_in_cells(3)
    assert rollouts_in(tmp_path / "save") == rollouts_in(tmp_path / "save_critic") == [11]


def test_the_scripts_checkpoint_stays_until_it_has_asked_all_roles_for_the_next(tmp_path):
    script = Script(tmp_path, save_interval=4, save_retain_interval=4, recovery_save_interval=1, use_critic=True)
    script.run_in_cells(4)
    script.requested = {4}
    with mock.patch.object(script, "before_script_save", side_effect=[None, Killed]), pytest.raises(Killed):
        script.run_in_cells(1)  # Only the actor's recovery checkpoint becomes the script's.
    script.run_in_cells(1)
    assert (rollouts_in(tmp_path / "save"), rollouts_in(tmp_path / "save_critic")) == ([3, 4, 5], [3, 5])


def test_the_save_before_a_restart_is_the_scripts_if_its_turn_has_come(tmp_path):
    script = Script(tmp_path, save_hf="hf")
    error = ray.exceptions.ActorDiedError
    with mock.patch.object(script, "before_script_save", side_effect=error), pytest.raises(error):
        script.run_in_cells(2)
    script.run_in_cells(2)
    assert rollouts_in(tmp_path / "save") == script.exports == [1, 3]


@pytest.mark.parametrize("use_critic", [False, True])
@pytest.mark.parametrize("recovery", [None, 1])
def test_the_save_that_makes_up_for_a_script_checkpoint_stays(tmp_path, recovery, use_critic):
    script = Script(tmp_path, save_interval=4, async_save=True, recovery_save_interval=recovery, use_critic=use_critic)
    failures = iter([True])

    def trained():
        return len(script.trainers["actor"].weights) // STEPS

    script.has_write_ended = lambda: trained() != 4  # The write of rollout 3 outlasts the next generation.
    script.has_write_failed = lambda: trained() > 4 and next(failures, False)
    script.options["num_rollout"] = 12
    script.run_in_cells(12)
    directories = [trainer.args.save for trainer in script.trainers.values()]
    common = [rollout for rollout in range(12) if all(weights_in(path, rollout) for path in directories)]
    assert common[0] in (4, 5, 6) and common[1:] == [7, 11] and not marked(directories[0])


@pytest.mark.parametrize(
    "needs_no_file",
    [
        {"data_source_path": "custom.Source"},  # It may keep its position anywhere.
        {"data_source_path": "myproject.rollout.data_source.TaskSource"},
        {"load_debug_rollout_data": "dumps/{rollout_id}.pt"},  # It reads no prompts.
    ],
)
def test_a_resume_without_the_dataset_position_is_refused(tmp_path, needs_no_file):
    script = Script(tmp_path)
    script.run_in_cells(4)
    shutil.rmtree(tmp_path / "save/rollout")
    before = files(tmp_path)
    with pytest.raises(ConfigError, match="the dataset position .*global_dataset_state_dict_3.pt is missing"):
        script.run_in_cells(1)
    assert files(tmp_path) == before
    script.options |= needs_no_file
    script.run_in_cells(1)


def test_a_run_finds_its_dataset_position_after_two_moves(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(4)
    shutil.move(tmp_path / "save", tmp_path / "backup")
    script.options |= dict(load=f"{tmp_path}/backup", save=f"{tmp_path}/backup")
    script.run_in_cells(0)  # Only this launch tells the event log of the backup.
    script.options |= dict(load=f"{tmp_path}/new", save=f"{tmp_path}/new")
    script.run_in_cells(1)
    assert script.trainers["actor"].loaded == 3


def test_an_evaluation_is_no_resume_and_has_its_own_log(tmp_path, monkeypatch):
    script = Script(tmp_path)
    script.run_in_cells(6)
    before = files(tmp_path)
    monkeypatch.setattr(launch, "trainer_cell_problems", lambda args: [])
    monkeypatch.setattr(launch, "write_run_facts", lambda args, version: None)
    monkeypatch.setattr("trainer_hooks.frameworks.restart.launches._cell_runs", [])
    script.options["num_rollout"] = 0
    args = script.parse("--ckpt-step 3")
    with mock.patch.object(adapter(), "use_trainer_cells"):
        launch.use_trainer_cells(mock.Mock(), args, mock.Mock())
    script.options["output_dir"] = args.output_dir
    script.run_in_cells(0, "--ckpt-step 3")
    assert script.trainers["actor"].loaded == 3 and before.items() <= files(tmp_path).items()
