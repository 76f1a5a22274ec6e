"""Resumes after the user has restored, copied or removed checkpoints. `test_save_walk.py` draws more at random."""

import os
import shutil
from unittest import mock

import pytest
import ray
from saving_runs import Killed, Script, abandoned, going_back_in_place, rollouts_in, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import RunPoint
from trainer_hooks.frameworks.checkpoints import identity
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file
from trainer_hooks.frameworks.checkpoints.identity import identity_in
from trainer_hooks.runs.directory import resolve
from trainer_hooks.runs.folders import TRACKER, tracked


def checkpoints(directory):
    return {rollout: weights_in(directory, rollout) for rollout in rollouts_in(directory)}


def resumes_after(script, more=""):
    script.run_in_cells(0, more)
    (rollout,) = {trainer.loaded for trainer in script.trainers.values()}
    return rollout


@going_back_in_place()
def roll_back_and_restore(script, save, rollouts=2):
    backup = shutil.copytree(save, save.with_name("backup"))
    script.run_in_cells(rollouts, "--ckpt-step 1")
    shutil.rmtree(save)
    backup.rename(save)


@going_back_in_place()
def edit_the_tracker_file_twice(script, save):
    (save / TRACKER).write_text("1")
    script.run_in_cells(1, "--ckpt-step 1")
    (save / TRACKER).write_text("7")


@going_back_in_place()
def experiment_in_another_save(script, save, rollouts=1):
    with mock.patch.dict(script.options, save=str(save.with_name("experiment"))):
        script.run_in_cells(rollouts, "--ckpt-step 1")


@pytest.mark.parametrize("undo", [roll_back_and_restore, edit_the_tracker_file_twice, experiment_in_another_save])
def test_a_rollback_that_was_undone_in_the_files_loses_no_checkpoint(tmp_path, undo):
    script, save = Script(tmp_path), tmp_path / "save"
    script.run_in_cells(8)
    before = checkpoints(save)
    undo(script, save)
    if undo is roll_back_and_restore:  # The restored copy lacks what the run has saved since.
        with pytest.raises(ConfigError, match=f"last checkpoint {save}/iter_0000003 belongs to another run"):
            script.run_in_cells(6)
        script.options["output_dir"] = f"{tmp_path}/second"
        assert resumes_after(script) == 7 and checkpoints(save) == before
    else:
        assert resumes_after(script) == 1 and checkpoints(save) | abandoned(save) == before


def test_a_run_that_has_trained_a_rollout_again_keeps_the_earlier_checkpoint_apart(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(8)
    before = checkpoints(tmp_path / "save")
    experiment_in_another_save(script, tmp_path / "save", rollouts=8)
    assert resumes_after(script) == 9 and script.trainers["actor"].weights == weights_in(tmp_path / "experiment", 9)
    assert checkpoints(tmp_path / "save") == before


def test_a_restored_critic_alone_refuses_the_resume(tmp_path):
    script = Script(tmp_path, use_critic=True)
    script.run_in_cells(8)
    roll_back_and_restore(script, tmp_path / "save_critic")
    with pytest.raises(ConfigError, match="save_critic/iter_0000003 belongs to another run"):
        script.run_in_cells(0)


@pytest.mark.parametrize("use_critic", [False, True])
def test_a_run_that_an_earlier_release_has_rolled_back_resumes_and_keeps_the_abandoned_files(tmp_path, use_critic):
    script, save = Script(tmp_path, use_critic=use_critic), tmp_path / "save"
    script.run_in_cells(8)
    before = checkpoints(save)
    with going_back_in_place():
        script.run_in_cells(2, "--ckpt-step 1")
    with pytest.raises(ConfigError, match="complete checkpoints are those of the rollouts 1, 3"):
        resolve(RunPoint(script.options["output_dir"], 7), identity_in)
    script.run_in_cells(2)
    assert script.trainers["actor"].loaded == 3 and rollouts_in(save) == [1, 3, 5]
    assert abandoned(save) == {5: before[5], 7: before[7]} and len(abandoned(f"{save}_critic")) == 2 * use_critic
    (aside,) = save.glob("abandoned-*")
    assert resolve(RunPoint(str(aside)), identity_in).rollout == 7 and position_file(aside, 5).read_text() == "6 1"


def test_a_role_that_was_ahead_in_a_new_save_refuses_no_later_resume(tmp_path):
    script = Script(tmp_path, use_critic=True)
    script.run_in_cells(2)
    script.options["save"] = f"{tmp_path}/second"
    with mock.patch.object(script, "before_script_save", side_effect=[None, Killed]), pytest.raises(Killed):
        script.run_in_cells(2)  # Only the actor saves rollout 3.
    assert resumes_after(script) == resumes_after(script) == 1


def test_a_new_save_does_not_allow_a_rollback_either(tmp_path):
    script = Script(tmp_path, use_critic=True)
    script.run_in_cells(4)
    script.options["save"] = f"{tmp_path}/second"
    with pytest.raises(ConfigError, match="checkpoint of rollout 3, but the command adds --ckpt-step 1"):
        script.run_in_cells(0, "--ckpt-step 1")


def test_a_copied_run_saves_before_its_restart(tmp_path):
    script = Script(tmp_path, save_interval=10)
    script.run_in_cells(19)
    original = (tmp_path / "save").rename(tmp_path / "original")
    shutil.copytree(original, tmp_path / "save", copy_function=shutil.copy)
    error = ray.exceptions.ActorDiedError
    with mock.patch.object(script, "before_generation", side_effect=[None] * 7 + [error]), pytest.raises(error):
        script.run_in_cells(9)
    assert resumes_after(script) == 16


def test_recovery_saves_do_not_depend_on_file_times(tmp_path):
    def change_times(name):
        for path in tmp_path.glob("save/rollout/*"):
            os.utime(path, (1, 1))

    script = Script(tmp_path, save_interval=20, recovery_save_interval=1)
    script.point = change_times
    script.run_in_cells(5)
    assert rollouts_in(tmp_path / "save") == [4]


@pytest.mark.parametrize("options", [{}, {"use_critic": True}, {"lora_rank": 8}], ids=str)
def test_a_run_whose_latest_checkpoint_was_removed_offers_the_one_before_to_a_new_run(tmp_path, options):
    script = Script(tmp_path, save_interval=4, recovery_save_interval=1, **options)
    script.run_in_cells(6)
    shutil.rmtree(path_of(tmp_path / "save", 5))
    for more in ("", "--ckpt-step 3"):
        with pytest.raises(ConfigError, match=f"{tmp_path}/save/iter_0000005 is missing.* --from {tmp_path}/output"):
            script.run_in_cells(0, more)
    assert resolve(RunPoint(f"{tmp_path}/output"), identity_in).rollout == 3


@pytest.mark.parametrize("save", ["save", "second"])
def test_a_run_whose_checkpoints_are_out_of_sight_is_refused_and_resumes_once_they_are_back(tmp_path, save):
    script = Script(tmp_path)
    script.run_alone(2)
    script.options["save"] = f"{tmp_path}/{save}"
    script.run_in_cells(2)
    checkpoint = path_of(tmp_path / save, 3)
    checkpoint.rename(tmp_path / "away")
    log = (tmp_path / "output/events.jsonl").read_bytes()
    with pytest.raises(ConfigError, match="iter_0000003 is missing.* gone for good"):
        script.run_in_cells(2)
    assert (tmp_path / "output/events.jsonl").read_bytes() == log
    (tmp_path / "away").rename(checkpoint)
    assert resumes_after(script) == 3


def test_the_tracker_file_hides_no_checkpoint(tmp_path):
    script = Script(tmp_path, use_critic=True)
    script.run_in_cells(6)
    (tmp_path / "save" / TRACKER).write_text("1")
    with pytest.raises(ConfigError, match="the command adds --ckpt-step 1"):
        script.run_in_cells(0, "--ckpt-step 1")
    assert resumes_after(script) == tracked(tmp_path / "save") == 5


def test_a_checkpoint_that_only_the_tracker_file_names_is_missed_too(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(2)
    with mock.patch.object(script, "after_write", side_effect=Killed), pytest.raises(Killed):
        script.run_in_cells(2)
    shutil.rmtree(path_of(tmp_path / "save", 3))
    with pytest.raises(ConfigError, match="iter_0000003 is missing"):
        script.run_in_cells(0)


def test_a_run_without_any_checkpoint_left_does_not_start_over(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(2)
    shutil.rmtree(path_of(tmp_path / "save", 1))
    with pytest.raises(ConfigError, match="iter_0000001 is missing"):
        script.run_in_cells(0)


def test_a_wrong_number_in_the_tracker_file_rolls_nothing_back(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(8)
    (tmp_path / "save" / TRACKER).write_text("2")
    assert resumes_after(script) == 7


@pytest.mark.parametrize(("is_restored", "message"), [(True, "3 belongs to another run"), (False, "5 is not in the")])
def test_removing_the_latest_checkpoint_does_not_expose_those_before_it(tmp_path, is_restored, message):
    script = Script(tmp_path)
    if is_restored:
        script.run_in_cells(8)
        roll_back_and_restore(script, tmp_path / "save")
    else:
        script.run_in_cells(2)
        script.run_alone(6)
    shutil.rmtree(path_of(tmp_path / "save", 7))
    with pytest.raises(ConfigError, match=f"iter_000000{message}"):
        script.run_in_cells(0)


def test_a_run_whose_first_checkpoint_was_not_logged_does_not_start_over_while_its_storage_is_away(tmp_path):
    script = Script(tmp_path)
    with mock.patch.object(script, "after_write", side_effect=Killed), pytest.raises(Killed):
        script.run_in_cells(2)
    (tmp_path / "save").rename(tmp_path / "unmounted")
    with pytest.raises(ConfigError, match="iter_0000001 is missing"):
        script.run_in_cells(0)
    (tmp_path / "unmounted").rename(tmp_path / "save")
    assert resumes_after(script) == 1


def test_the_runs_directory_leads_to_each_roles_last_checkpoint(tmp_path):
    script = Script(tmp_path, use_critic=True)
    links = [tmp_path / "output/checkpoints", tmp_path / "output/checkpoints_critic"]
    script.run_in_cells(2)
    assert [link.readlink() for link in links] == [tmp_path / "save", tmp_path / "save_critic"]
    script.options["save"] = f"{tmp_path}/output/inside"
    assert resumes_after(script) == 1 and rollouts_in(links[0]) == [1]
    script.run_in_cells(2)
    assert [str(link.readlink()) for link in links] == ["inside", "inside_critic"]
    for link in links:  # Releases up to 0.8.0 made none.
        link.unlink()
    assert resolve(RunPoint(f"{tmp_path}/output"), identity_in).rollout == resumes_after(script) == 3


@pytest.mark.parametrize("save", ["save", "copy/checkpoints"])
def test_a_copied_run_only_reads_the_checkpoints_of_its_original(tmp_path, save):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1)
    script.run_in_cells(2)
    shutil.copytree(tmp_path / "output", tmp_path / "copy", symlinks=True)
    copy, before = Script(tmp_path, **script.options), checkpoints(tmp_path / "save")
    copy.options |= dict(output_dir=f"{tmp_path}/copy", save=f"{tmp_path}/{save}")
    with pytest.raises(ConfigError, match=f"is a copy of the run in {tmp_path}/output, which saves in {tmp_path}/save"):
        copy.run_in_cells(2)
    (tmp_path / "copy/checkpoints").unlink()
    copy.options["save"] = f"{tmp_path}/copy/checkpoints"
    copy.run_in_cells(2)
    assert copy.trainers["actor"].loaded == 1 and checkpoints(tmp_path / "save") == before
    script.options["output_dir"] = str((tmp_path / "output").rename(tmp_path / "moved"))
    assert resumes_after(script) == 1


def test_a_launch_reads_no_more_checkpoints_as_the_run_grows(tmp_path):
    script, reads = Script(tmp_path, save_interval=1, use_critic=True, save_hf=f"{tmp_path}/hf"), []
    (tmp_path / "hf").mkdir()
    for rollouts in (4, 12):
        script.run_in_cells(rollouts)
        (tmp_path / "hf/model.safetensors").touch()
        with mock.patch.object(identity, "_common_state", wraps=identity._common_state) as read:
            script.run_in_cells(0)
        reads.append(read.call_count)
    assert reads[0] == reads[1]
