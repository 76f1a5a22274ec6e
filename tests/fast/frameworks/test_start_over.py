"""A run that fails before its first checkpoint starts over, and no restart discards what the run has saved."""

import os
import shutil
from copy import copy
from pathlib import Path

import pytest
from saving_runs import Killed, Script, rollouts_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.cells.quorum import NoCellCanGoOn, NoLiveCells
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.restart import relaunch
from trainer_hooks.frameworks.restart.losses import StartFailed

LOSS = NoLiveCells("no cell is left")


@pytest.fixture(autouse=True)
def launcher(monkeypatch):
    """Let a restart return, with the environment of the next process."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(relaunch, "_replace_process", lambda command, variables: os.environ.update(variables))


def unsaved_script(root, **options):
    return Script(root, **dict(save_interval=20, max_run_restarts=3) | options)


def fail_after(script, rollouts, error=LOSS):
    script.run_in_cells(rollouts)
    relaunch.restart(script.parse(), error)


def test_a_run_starts_over_within_its_restarts(tmp_path, capsys):
    script = unsaved_script(tmp_path)
    for rollouts in (3, 0, 5):
        fail_after(script, rollouts)
        assert script.trainers["actor"].loaded is None and len(script.trainers["actor"].weights) == 2 * rollouts
    assert "Starting over from the initial weights (restart 3 of 3)" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="restarted 3 times from the initial weights.* Set --recovery-save-interval"):
        fail_after(script, 4)


def test_a_start_over_that_fails_before_it_looks_at_its_weights_uses_another_restart(tmp_path, capsys):
    script = unsaved_script(tmp_path)
    fail_after(script, 2)
    relaunch.restart(script.parse(), StartFailed("its event log cannot be opened"))
    assert "Starting over from the initial weights (restart 2 of 3)" in capsys.readouterr().err


def test_the_first_checkpoint_renews_the_restarts(tmp_path, capsys):
    script = unsaved_script(tmp_path, save_interval=4, max_run_restarts=1)
    fail_after(script, 2)
    fail_after(script, 5)
    assert "Resuming from the checkpoint of rollout 3 (restart 1 of 1)" in capsys.readouterr().err
    script.run_in_cells(1)
    assert script.trainers["actor"].loaded == 3


def test_a_run_ends_if_a_rollout_raises_the_same_exception_again(tmp_path):
    script = unsaved_script(tmp_path, max_run_restarts=6)
    error = NoCellCanGoOn("actor step 2.0 fails whenever it is tried", diagnose(KeyError("label")))
    for rollouts, failure in ((3, LOSS), (3, LOSS), (2, error), (3, error)):
        fail_after(script, rollouts, failure)
    with pytest.raises(SystemExit, match="Rollout 2 has raised the same exception again"):
        fail_after(script, 3, error)


def test_a_failed_start_counts_as_a_restart(tmp_path):
    script = unsaved_script(tmp_path)
    fail_after(script, 3)
    for _ in range(2):
        fail_after(script, 0, StartFailed("it did not come up"))
    with pytest.raises(SystemExit, match="the limit of --max-run-restarts"):
        fail_after(script, 0)


@pytest.mark.parametrize(
    ("options", "rollouts", "message"),
    [
        ({"save_interval": None}, 0, "no step was taken. Set --save DIRECTORY and --save-interval"),
        ({"save_interval": None}, 3, "Set --save DIRECTORY and --save-interval"),
        ({"max_run_restarts": 0}, 3, "the limit of --max-run-restarts"),
    ],
)
def test_a_run_ends_if_it_never_saves_or_has_no_restarts(tmp_path, options, rollouts, message):
    with pytest.raises(SystemExit, match=message):
        fail_after(unsaved_script(tmp_path, **options), rollouts)


@pytest.mark.parametrize("moment", ["at the failure", "in the restart"])
def test_a_run_whose_storage_is_unmounted_never_starts_over(tmp_path, moment):
    (volume := tmp_path / "volume").mkdir()
    script = unsaved_script(volume, save_interval=4)
    fail_after(script, 2)
    script.run_in_cells(5)
    if moment == "in the restart":
        relaunch.restart(script.parse(), LOSS)
    volume.rename(tmp_path / "unmounted")
    if moment == "in the restart":
        with pytest.raises(ConfigError, match="does not restart, because its event log .* is gone"):
            script.run_in_cells(5)
    else:
        with pytest.raises(SystemExit, match="cannot restart, because its event log .* cannot be read"):
            relaunch.restart(script.parse(), LOSS)
    assert not (volume / "save").exists() and not (volume / "output/events.jsonl").exists()


@pytest.mark.parametrize("moment", ["before the failure", "in the restart"])
def test_no_restart_rolls_a_run_back(tmp_path, moment):
    script = unsaved_script(tmp_path, save_interval=4)
    script.run_in_cells(5)
    fail_after(script, 0)
    script.run_in_cells(5)
    if moment == "in the restart":
        relaunch.restart(script.parse(), LOSS)
    shutil.rmtree(path_of(tmp_path / "save", 7))
    with pytest.raises((ConfigError, SystemExit), match="last checkpoint .*iter_0000007 is missing"):
        relaunch.restart(script.parse(), LOSS) if moment == "before the failure" else script.run_in_cells(5)


def test_a_branch_does_not_return_to_its_origin_once_it_has_saved(tmp_path):
    unsaved_script(tmp_path / "old", save_interval=4).run_in_cells(9)
    script = unsaved_script(tmp_path / "new", save_interval=4, load=f"{tmp_path}/old/save")
    script.run_in_cells(5, "--ckpt-step 3")
    shutil.rmtree(path_of(tmp_path / "new/save", 7))
    with pytest.raises(ConfigError, match="new/save/iter_0000007 is missing"):
        script.run_in_cells(1, "--ckpt-step 3")


@pytest.mark.parametrize("origin", ["is gone", "has advanced"])
def test_a_second_stage_does_not_start_over_from_other_weights(tmp_path, origin):
    Script(tmp_path).run_alone(2)
    script = unsaved_script(tmp_path, save=f"{tmp_path}/second")
    script.run_in_cells(3)
    args = script.parse()
    if origin == "is gone":
        shutil.rmtree(tmp_path / "save")
    else:
        Script(tmp_path).run_alone(2)
    with pytest.raises(SystemExit, match="rollouts 2 to 4 is lost|would now begin with"):
        relaunch.restart(args, LOSS)


@pytest.mark.parametrize("change", ["a checkpoint appears", "the tracker file moves", "a file is rewritten"])
def test_a_start_over_is_refused_if_the_initial_weights_have_changed(tmp_path, change):
    parent = Script(tmp_path / "parent")
    if change != "a checkpoint appears":
        parent.run_alone(4)
    load = parent.options["save"]
    script = unsaved_script(tmp_path, load=load, finetune=change != "a checkpoint appears")
    fail_after(script, 3)
    if change == "a checkpoint appears":
        parent.run_alone(2)
    elif change == "the tracker file moves":
        track(load, 1)
    else:
        (path_of(load, 3) / "__0_0.distcp").write_text("other weights")
    log = Path(script.options["output_dir"], "events.jsonl")
    before = log.read_bytes()
    with pytest.raises(ConfigError, match="holds other weights than those that it began with"):
        script.run_in_cells(1)
    assert log.read_bytes() == before


@pytest.mark.parametrize("name", ["model-00001-of-00002.safetensors", "pytorch_model.bin", "mp_rank_00/model.pt"])
def test_a_start_over_notices_a_changed_file_in_each_format_of_weights(tmp_path, name):
    (file := tmp_path / "model" / name).parent.mkdir(parents=True)
    file.write_text("weights")
    args = unsaved_script(tmp_path).parse()
    args.load = str(tmp_path / "model")
    script = unsaved_script(tmp_path)
    script.parse = lambda more="": copy(args)
    fail_after(script, 2)
    fail_after(script, 3)
    file.write_text("other weights")
    with pytest.raises(ConfigError, match="holds other weights than those that it began with"):
        script.run_in_cells(1)


def test_a_start_over_is_no_first_launch_for_servers_that_outlive_the_driver(tmp_path):
    script = unsaved_script(tmp_path)
    fail_after(script, 2)
    assert script.run.is_first_launch
    script.run_in_cells(0)
    assert script.run.history.first is None and not script.run.is_first_launch


def kill_once_a_role_has_saved(script):
    def point(name):
        if name != "write" and any(rollouts_in(script.options["save"] + role) for role in ("", "_critic")):
            raise Killed

    script.point = point
    with pytest.raises(Killed):
        script.run_in_cells(5)
    del script.point


@pytest.mark.parametrize("options", [{"recovery_save_interval": 1}, {"save_interval": 3}], ids=["critic", "actor"])
def test_a_ppo_run_in_which_only_one_role_has_saved_starts_over(tmp_path, options):
    script = unsaved_script(tmp_path, use_critic=True, **options)
    kill_once_a_role_has_saved(script)
    relaunch.restart(script.parse(), LOSS)
    script.run_in_cells(0)
    assert [(trainer.loaded, trainer.weights) for trainer in script.trainers.values()] == [(None, [])] * 2
    script.run_in_cells(3)
    script.run_in_cells(0)
    assert [trainer.loaded for trainer in script.trainers.values()] == [2, 2]
    assert {launch for trainer in script.trainers.values() for *_, launch in trainer.weights} == {3}
    restored = [event["checkpoint"] for event in read_events(script.run.log.path) if event.kind == "restored"]
    assert restored[-1] == "iter_0000002" and not any(restored[:-1])


@pytest.mark.parametrize("role", ["", "_critic"])
def test_a_ppo_run_that_could_once_have_resumed_does_not_start_over(tmp_path, role):
    script = unsaved_script(tmp_path, use_critic=True, save_interval=2)
    script.run_in_cells(2)
    shutil.rmtree(tmp_path / f"save{role}")
    with pytest.raises(SystemExit, match="iter_0000001 is missing"):
        relaunch.restart(script.parse(), LOSS)
    with pytest.raises(ConfigError, match="iter_0000001 is missing"):
        script.run_in_cells(1)
