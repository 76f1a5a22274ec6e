"""The script's options leave the same files with cells as without, and --recovery-save-interval adds only the newest."""

import errno
import itertools
import os
import shutil
from argparse import Namespace
from pathlib import Path
from unittest import mock

import pytest
import ray
from saving_runs import Killed, Script, leftovers, rollouts_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import directories, role_saver
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.launcher import launch
from trainer_hooks.frameworks.restart import exit_path, launches
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.runs.folders import tracked


def logged(script, kind, field):
    events = read_events(Path(script.options["output_dir"], "events.jsonl"))
    return [event[field] for event in events if event.kind == kind]


@pytest.mark.parametrize("async_save", [False, True])
@pytest.mark.parametrize("recovery", [None, 1, 3])
@pytest.mark.parametrize(
    "options",
    [{}, {"save_retain_interval": 4}, {"save_retain_interval": 4, "use_critic": True}, {"num_epoch": 2}],
    ids=str,
)
def test_a_whole_run_leaves_the_frameworks_files(tmp_path, options, recovery, async_save):
    given = dict(save_interval=4, num_rollout=14, save_hf="hf", recovery_save_interval=recovery, async_save=async_save)
    alone, cells = leftovers(tmp_path, 14, **given, **options)
    assert cells == alone and {3, 7, 11, 13} <= set(alone[1])


@pytest.mark.parametrize(("given_rollouts", "saved"), [(None, [3, 6, 7, 11, 13]), (14, [3, 7, 11, 13])])
def test_an_epoch_ends_with_a_save_only_if_the_framework_counts_epochs(tmp_path, monkeypatch, given_rollouts, saved):
    monkeypatch.setattr(launch, "trainer_cell_problems", lambda args: [])
    monkeypatch.setattr(launch, "write_run_facts", lambda args, version: None)
    monkeypatch.setattr(launches, "_cell_runs", [])
    monkeypatch.setattr(adapter(), "use_trainer_cells", mock.Mock())
    args = Script(tmp_path, save_interval=4, num_epoch=2, num_rollout=given_rollouts).parse()
    launch.use_trainer_cells(mock.Mock(), args, mock.Mock())
    args.num_rollout = 14
    assert [rollout for rollout in range(14) if script_saves_after(args, rollout)] == saved


def test_a_save_for_recovery_replaces_only_its_own_kind_and_each_deletion_is_logged(tmp_path):
    script = Script(tmp_path, save_interval=4, save_retain_interval=4, recovery_save_interval=1, save_hf="hf")
    script.run_in_cells(11)
    assert (rollouts_in(tmp_path / "save"), script.exports) == ([7, 10], [3, 7])
    deleted = sorted(int(name[5:]) for name in logged(script, "checkpoint_deleted", "checkpoint"))
    assert deleted == [0, 1, 2, 3, 4, 5, 6, 8, 9]


def test_the_released_recipe_also_keeps_the_evaluated_rollouts(tmp_path):
    alone, cells = leftovers(tmp_path, 11, save_interval=1, save_retain_interval=4)
    assert (alone[0], cells[0]) == ({"actor": [0, 4, 8, 10]}, {"actor": [0, 3, 4, 7, 8, 10]})


@pytest.mark.parametrize("async_save", [False, True])
def test_a_save_on_request_makes_a_checkpoint_for_recovery_the_scripts(tmp_path, async_save):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1, save_hf="hf", async_save=async_save)
    script.requested = {1}
    script.run_in_cells(2)
    script.options["async_save"] = False
    script.run_in_cells(3)
    assert (rollouts_in(tmp_path / "save"), script.exports) == ([1, 4], [1])


def kill_when_complete(name):
    if name == "complete":
        raise Killed


def test_a_save_on_request_stays_if_the_job_is_killed_while_it_waits_for_the_write(tmp_path):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1, async_save=True)
    script.requested = {0}
    with mock.patch.object(script, "point", kill_when_complete), pytest.raises(Killed):
        script.run_in_cells(1)
    script.options["async_save"] = False
    script.run_in_cells(2)
    assert rollouts_in(tmp_path / "save") == [0, 2]


def test_a_checkpoint_that_the_run_has_discarded_in_load_does_not_refuse_its_requeue(tmp_path):
    script = Script(tmp_path, save_interval=1, use_critic=True)
    script.run_in_cells(1)
    script.options |= dict(save=f"{tmp_path}/second", load=f"{tmp_path}/second")
    with mock.patch.object(script, "before_script_save", side_effect=[None, Killed]), pytest.raises(Killed):
        script.run_in_cells(1)  # Only the actor saves rollout 1.
    script.options["save"] = f"{tmp_path}/third"
    script.run_in_cells(0)
    script.run_in_cells(1)
    assert [rollouts_in(tmp_path / name) for name in ("save", "second", "third")] == [[0], [1], [1]]


@pytest.mark.parametrize("moves", [False, True])
def test_a_run_returns_to_its_origin_if_only_the_critic_has_saved_beside_it(tmp_path, moves):
    script = Script(tmp_path, save_interval=2, recovery_save_interval=1, use_critic=True)
    script.run_alone(2)
    with mock.patch.object(script, "point", kill_when_complete), pytest.raises(Killed):
        script.run_in_cells(1)
    if moves:
        script.options["save"] = f"{tmp_path}/second"
    for _ in range(2):
        script.run_in_cells(0)
        assert [trainer.loaded for trainer in script.trainers.values()] == [1, 1]


def test_a_rollout_that_is_saved_again_to_be_kept_stays(tmp_path):
    script = Script(tmp_path, save_interval=100, recovery_save_interval=1, async_save=True)
    script.run_in_cells(2)  # The write of rollout 1 is cut off.
    script.options |= dict(save_interval=2, async_save=False)
    for rollouts in (2, 2):
        script.run_in_cells(rollouts)
    assert rollouts_in(tmp_path / "save") == [1, 3, 4]


@pytest.mark.parametrize("use_critic", [False, True])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_failed_background_write_is_repeated_or_made_up_for(tmp_path, is_late, use_critic):
    script = Script(tmp_path, save_interval=4, async_save=True, use_critic=use_critic)
    ends, fails = iter([False] * is_late * (1 + use_critic)), iter([False] * use_critic + [True])
    script.has_write_ended = lambda: next(ends, True)
    script.has_write_failed = lambda: next(fails, False)
    script.run_in_cells(7)
    assert logged(script, "checkpoint_failed", "checkpoint") == ["iter_0000003"]
    assert {tracked(one.args.save) for one in script.trainers.values()} == {5 + use_critic if is_late else 3}


@pytest.mark.parametrize(("steps", "kept"), [(6, [1, 2]), (7, [1])], ids=["between rollouts", "within a rollout"])
def test_the_save_before_a_restart_has_a_whole_rollout_and_deletes_nothing(tmp_path, steps, kept):
    done = itertools.count()

    def lose_the_manager(name):
        if name == "train" and next(done) == steps:
            raise ray.exceptions.ActorDiedError()

    script = Script(tmp_path, save_interval=100, recovery_save_interval=2)
    script.point = lose_the_manager
    with pytest.raises(ray.exceptions.ActorDiedError):
        script.run_in_cells(4)
    assert rollouts_in(tmp_path / "save") == kept


def test_the_ranks_say_when_a_checkpoint_is_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(role_saver.RoleSaver, "_sees_complete", lambda *_: False)
    script = Script(tmp_path, save_interval=1)
    script.run_in_cells(3)
    assert len(logged(script, "checkpoint", "seconds")) == 3


@pytest.mark.parametrize("load", ["initial", "old", "new"])
def test_a_run_resumes_although_each_launch_has_a_new_save(tmp_path, caplog, load):
    script = Script(tmp_path, use_critic=True, **({"load": "initial"} if load == "initial" else {}))
    for number in range(3):
        script.run_in_cells(2)
        script.options["save"] = f"{tmp_path}/save{number}"
        if load == "new":
            script.options["load"] = script.options["save"]
    assert [rollouts_in(tmp_path / name) for name in ("save", "save0", "save1")] == [[1], [3], [5]]
    assert f"after rollout 3, from {tmp_path}/save0." in caplog.text and "no effect" not in caplog.text


def test_a_run_does_not_return_to_an_earlier_directory_if_its_last_one_is_out_of_sight(tmp_path):
    script = Script(tmp_path, load="initial")
    for name in ("first", "second"):
        script.options["save"] = f"{tmp_path}/{name}"
        script.run_in_cells(2)
    shutil.move(tmp_path / "second", tmp_path / "moved")
    script.options["save"] = f"{tmp_path}/third"
    with pytest.raises(ConfigError, match=f"{tmp_path}/second/iter_0000003 is missing"):
        script.run_in_cells(2)
    script.options["save"] = f"{tmp_path}/moved"
    script.run_in_cells(0)
    assert script.trainers["actor"].loaded == 3


def test_a_refusal_offers_the_directory_that_has_the_checkpoints(tmp_path):
    script = Script(tmp_path)
    script.run_in_cells(2)
    script.options["save"] = f"{tmp_path}/new"
    with pytest.raises(ConfigError, match=f"--run-dir NEW_DIR --from {tmp_path}/output:N"):
        script.run_in_cells(2, "--finetune")


@pytest.mark.parametrize(("number", "is_full"), [(errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EIO, False)])
def test_a_full_disk_is_called_that(tmp_path, monkeypatch, number, is_full):
    def fail(descriptor):
        raise OSError(number, os.strerror(number))

    assert not directories.is_full(str(tmp_path))
    monkeypatch.setattr(os, "fsync", fail)
    note = exit_path._full_disk_note(Namespace(save=str(tmp_path), output_dir="run"))
    assert (f"The disk of --save {tmp_path} is full" in note) == is_full
