"""A run that fails before its first checkpoint starts over by itself, but only from the weights that it began with."""

import os
import shutil
from copy import copy
from pathlib import Path

import pytest
from saving_runs import Killed, Script, rollouts_in

from megatron_rollout.config import ConfigError
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.frameworks.checkpoints import initial_weights
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.restart import relaunch
from trainer_hooks.frameworks.restart.losses import RestartFailed
from trainer_hooks.log import read_events

LOSS = NoLiveCells("no cell is left")


@pytest.fixture(autouse=True)
def launcher(monkeypatch):
    """Let a restart return, with the environment of the next process."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(initial_weights, "_initial_weights", {})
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
    with pytest.raises(SystemExit, match="restarted 3 times from the initial weights.* To start over, run the same"):
        fail_after(script, 4)


def test_a_start_over_that_fails_before_it_looks_at_its_weights_uses_another_restart(tmp_path, capsys):
    script = unsaved_script(tmp_path)
    fail_after(script, 2)
    initial_weights._initial_weights.clear()  # This is a new process.
    relaunch.restart(script.parse(), RestartFailed("its event log cannot be opened"))
    assert "Starting over from the initial weights (restart 2 of 3)" in capsys.readouterr().err


def test_the_first_checkpoint_renews_the_restarts(tmp_path, capsys):
    script = unsaved_script(tmp_path, save_interval=4, max_run_restarts=1)
    fail_after(script, 2)
    fail_after(script, 5)
    assert "Resuming from the checkpoint of rollout 3 (restart 1 of 1)" in capsys.readouterr().err
    script.run_in_cells(1)
    assert script.trainers["actor"].loaded == 3


def test_a_run_that_fails_twice_in_one_rollout_ends(tmp_path):
    script = unsaved_script(tmp_path)
    fail_after(script, 3)
    fail_after(script, 1)
    with pytest.raises(SystemExit, match="failed in rollout 3 twice"):
        fail_after(script, 3)


def test_a_failed_start_counts_as_a_restart_but_belongs_to_no_rollout(tmp_path):
    script = unsaved_script(tmp_path)
    fail_after(script, 3)
    for _ in range(2):
        fail_after(script, 0, RestartFailed("it did not come up"))
    with pytest.raises(SystemExit, match="the limit of --max-run-restarts"):
        fail_after(script, 0)


@pytest.mark.parametrize(
    ("options", "rollouts", "message"),
    [
        ({}, 0, "no step was taken"),
        ({"save_interval": None}, 3, "Set --save DIRECTORY and --save-interval"),
        ({"max_run_restarts": 0}, 3, "the limit of --max-run-restarts"),
    ],
)
def test_a_run_ends_if_it_has_not_trained_or_never_saves(tmp_path, options, rollouts, message):
    with pytest.raises(SystemExit, match=message):
        fail_after(unsaved_script(tmp_path, **options), rollouts)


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
    with pytest.raises(SystemExit, match="rollouts 2 to 4 is lost"):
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
    assert restored == [None, None, "iter_0000002"]


@pytest.mark.parametrize("role", ["", "_critic"])
def test_a_ppo_run_that_could_once_have_resumed_does_not_start_over(tmp_path, role):
    script = unsaved_script(tmp_path, use_critic=True, save_interval=2)
    script.run_in_cells(2)
    shutil.rmtree(tmp_path / f"save{role}")
    with pytest.raises(SystemExit, match="should have a checkpoint"):
        relaunch.restart(script.parse(), LOSS)
    with pytest.raises(ConfigError, match="should have a checkpoint"):
        script.run_in_cells(1)
