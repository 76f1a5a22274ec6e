"""Resuming and restarting a slime or Miles run from the framework's checkpoint."""

import os
import subprocess
import sys
from copy import copy
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray
from dist_utils import wait_for

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.ray_utils import process_stat
from trainer_hooks import run_base
from trainer_hooks.audit import audit
from trainer_hooks.cells.quorum import NoLiveCells, Step
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.resume import prepare_resume
from trainer_hooks.frameworks.driver import run as host_run
from trainer_hooks.frameworks.restart import relaunch
from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.seam.settings import training_roles
from trainer_hooks.frameworks.servers.losses import UpdateKeepsFailing

LOSS = NoLiveCells("no cell is left")


@pytest.fixture
def args(tmp_path, monkeypatch):
    monkeypatch.setattr(run_base, "StoreServer", lambda host: None)
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    (tmp_path / "saved").mkdir()
    return SimpleNamespace(
        output_dir=str(tmp_path), save=str(tmp_path / "saved"), save_interval=2, load="initial", finetune=True,
        start_rollout_id=0, no_load_optim=True, no_save_optim=False, no_save_rng=False, max_run_restarts=2,
    )  # fmt: skip


def drive(args, rollouts):
    """Log what a driver with one cell logs when it trains these rollouts."""
    run = host_run.Run(args.output_dir, 1, False, ())
    with run.log as log:
        quorum = run.arbiter.quorum_ids.get("actor", 0) + 1
        run.roll_back(rollouts[0])
        log.append("heal", cell=0, incarnation=1, source=None, version=0)
        log.append("quorum", role="actor", quorum_id=quorum, members=[[0, 1]])
        for rollout in rollouts:
            samples = [f"{rollout}.0"]
            log.append("accepted", rollout_id=rollout, samples=samples, roles=list(training_roles(args, rollout)))
            for role in training_roles(args, rollout):
                attempt = run.arbiter.begin(Step(role, rollout, 0), quorum, [0])
                log.append("trained", **attempt.to_dict(), cell=0, samples=samples)
                run.arbiter.decide(attempt, {0: ""})
                log.append("committed", **attempt.to_dict(), samples=samples)
    return log.path


def save(args, rollout, mtime=4e9):
    with open(f"{args.save}/latest_checkpointed_iteration.txt", "w") as tracker:
        tracker.write(str(rollout))
    metadata = Path(args.save, f"iter_{rollout:07d}", "metadata.json")
    metadata.parent.mkdir(exist_ok=True)
    metadata.write_text("{}")
    for path in (tracker.name, metadata):
        os.utime(path, (mtime, mtime))


@pytest.fixture
def critic(args, tmp_path, monkeypatch):
    """The options of a critic that saves to a directory of its own."""
    vars(args).update(use_critic=True, num_critic_only_steps=0, ref_load="initial", ref_ckpt_step=None)
    (tmp_path / "critic").mkdir()
    critic = SimpleNamespace(**vars(args) | {"save": str(tmp_path / "critic")})
    monkeypatch.setattr(resume, "options_by_role", lambda args: {"actor": copy(args), "critic": copy(critic)})
    return critic


def loaded(args, role):
    """Return the rollout of the checkpoint that Megatron would load for a role."""
    resume.load_own_checkpoint(own := copy(args), role)
    return "initial" if own.finetune else loaded_rollout(own)


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    ("of_actor", "of_critic", "critic_only", "expected"),
    [
        ((1, 3), (1, 3), 0, (3, 3)),
        ((1, 3), (1,), 0, (1, 1)),
        ((1,), (1, 3), 0, (1, 1)),
        ((1, 5), (1, 3), 0, (1, 1)),  # An asynchronous save died with its cell.
        ((), (1,), 2, ("initial", 1)),
        ((3,), (1,), 2, ("initial", 1)),
    ],
)
def test_actor_and_critic_resume_from_one_rollout(args, critic, of_actor, of_critic, critic_only, expected, in_place):
    args.num_critic_only_steps = critic_only
    drive(args, range(6))
    for own, rollouts in ((args, of_actor), (critic, of_critic)):
        for rollout in rollouts:
            save(own, rollout)
            if in_place:
                own.load, own.finetune = own.save, False
    assert prepare_resume(args)
    assert (loaded(args, "actor"), loaded(critic, "critic")) == expected
    assert args.load == args.save, "the dataset position is there"
    assert args.start_rollout_id in (None, expected[1] + 1)


def test_miles_critic_resumes_from_its_own_directory(args, tmp_path):
    (tmp_path / "critic").mkdir()
    critic = SimpleNamespace(save=str(tmp_path / "critic"))
    vars(args).update(use_critic=True, num_critic_only_steps=0, critic_load=args.load, critic_save=critic.save)
    drive(args, range(4))
    for own, rollout in ((args, 1), (critic, 1), (args, 3)):
        save(own, rollout)
    assert prepare_resume(args)
    assert (loaded(args, "actor"), loaded(args, "critic")) == (1, 1)
    assert (args.load, args.critic_load) == (args.save, critic.save)


def test_both_roles_return_to_the_checkpoint_that_the_run_started_from(args, critic):
    for own in (args, critic):
        own.load, own.finetune = own.save, False
        save(own, 1, mtime=0)
    drive(args, (2, 3))
    save(args, 3)
    prepare_resume(args)
    assert (loaded(args, "actor"), loaded(critic, "critic")) == (1, 1)


def test_a_critic_does_not_resume_from_the_actors_checkpoint(args, critic):
    drive(args, (0, 1))
    save(args, 1)
    critic.load, critic.finetune = args.save, False
    assert not prepare_resume(args) and (loaded(args, "actor"), loaded(critic, "critic")) == ("initial", "initial")


def test_a_reduced_run_grows_only_after_both_roles_have_saved_synchronously(args):
    args.use_critic, args.num_critic_only_steps, args.num_rollout = True, 0, 6
    run = host_run.Run(args.output_dir, 1, False, ())
    run.roles = dict.fromkeys(("actor", "critic"), SimpleNamespace(exclude_unreachable=lambda: False))
    run._growth = SimpleNamespace(granted=lambda: bool(synchronous))
    synchronous = []
    with run.log, pytest.raises(host_run.MoreGpus, match="after rollout 3"):
        for role, rollout in (("actor", 1), ("critic", 1), ("actor", 3), ("critic", 3)):
            with run.saving(args, role, rollout) as restarts:
                synchronous.append(restarts)
    assert synchronous == [False, False, True, True]


@pytest.mark.parametrize("drivers", [[(0, 1, 2), (2, 3), (2, 3, 4), (4, 5)], [(4, 5), (4,), (4, 5)]])
def test_one_audit_spans_restarts(args, drivers):
    for rollouts in drivers:
        path = drive(args, rollouts)
    with EventLog(path) as log:
        log.append("run_finished", rollouts=6)
    report = audit(read_events(path))
    assert report.problems == []
    assert report.counts["samples committed"] == 6 - drivers[0][0]


def test_the_same_output_directory_loads_the_whole_checkpoint(args):
    drive(args, (0, 1, 2))
    save(args, 1)
    prepare_resume(args)
    assert (args.load, args.finetune, args.no_load_optim, args.start_rollout_id) == (args.save, False, False, None)


@pytest.mark.parametrize(("rollout", "mtime"), [(1, 0), (7, 4e9)])
def test_another_runs_checkpoint_is_not_loaded(args, rollout, mtime):
    before = (path := drive(args, (0, 1, 2))).read_bytes()
    save(args, rollout, mtime)
    with pytest.raises(ConfigError, match="has the checkpoints of another run.* Pass a new --save"):
        prepare_resume(args)
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    ("parent", "ckpt_step", "rollouts", "own", "expected"),
    [
        ({5: 0}, None, range(7), (1, 3), 3),  # --start-rollout-id 0
        ({3: 0, 9: 0}, 3, range(4, 10), (5, 7), 7),
        ({3: 0, 9: 0}, 3, range(4, 6), (), 3),
        ({3: 0}, None, range(4, 6), (), 3),
        ({3: 0, 5: 4e9}, None, range(4, 7), (), None),  # Megatron would load what the parent has saved since.
    ],
)
def test_a_run_that_branches_off_another_resumes_from_its_own_history(
    args, tmp_path, parent, ckpt_step, rollouts, own, expected
):
    (tmp_path / "parent").mkdir()
    vars(args).update(load=str(tmp_path / "parent"), ckpt_step=ckpt_step, finetune=False, start_rollout_id=None)
    for rollout, mtime in parent.items():
        save(SimpleNamespace(save=args.load), rollout, mtime)
    for rollout in own:
        save(args, rollout)
    drive(args, rollouts)
    assert resume.find_start(args, resume.read_run(args)).rollout == expected


def test_a_job_that_is_requeued_before_its_first_checkpoint_starts_over(args, tmp_path, caplog):
    before = (path := drive(args, (0, 1))).read_bytes()
    assert not prepare_resume(args) and not path.exists()
    assert [old.read_bytes() for old in tmp_path.glob("events*")] == [before]
    assert "rollouts 0 to 1 is lost. Set --recovery-save-interval" in caplog.text


@pytest.mark.parametrize("damage", [lambda path: path.write_text(""), Path.unlink])
def test_a_damaged_tracker_is_repaired_from_the_newest_complete_checkpoint(args, damage):
    drive(args, range(6))
    for rollout in (1, 3, 5):
        save(args, rollout)
    Path(args.save, "iter_0000005", "metadata.json").write_text("")
    damage(Path(args.save, "latest_checkpointed_iteration.txt"))
    assert prepare_resume(args) and loaded(args, "actor") == 3


@pytest.mark.parametrize("keeps_metadata", [False, True])
def test_a_torn_checkpoint_is_passed_over_for_the_previous_one(args, keeps_metadata):
    drive(args, range(4))
    for rollout in (1, 3):
        save(args, rollout)
    shard = Path(args.save, "iter_0000003", "__0_0.distcp")
    shard.touch()
    os.utime(shard, (5e9, 5e9))
    if not keeps_metadata:
        shard.with_name("metadata.json").unlink()
    assert prepare_resume(args) and loaded(args, "actor") == 1


def test_a_run_whose_checkpoints_are_out_of_sight_does_not_start_over(args):
    with EventLog(path := drive(args, (0, 1))) as log:
        log.append("checkpoint", checkpoint="iter_0000001", steps={"actor": (1, 0)}, version=0)
    with pytest.raises(ConfigError, match="iter_0000001 is missing"):
        prepare_resume(args)
    assert path.exists()


def test_a_run_whose_log_lacks_all_steps_of_its_checkpoint_does_not_start_over(args):
    host_run.Run(args.output_dir, 1, False, ()).log.close()
    save(args, 1)
    with pytest.raises(ConfigError, match="has the checkpoints of another run.* To continue from them, pass --load"):
        prepare_resume(args)


def test_a_checkpoint_counts_if_a_role_trains_fewer_samples_than_were_accepted(args):
    def covered(*later):
        (log := Path(args.output_dir, "events.jsonl")).unlink(missing_ok=True)
        with EventLog(drive(args, [0])) as written:
            step = next(event.fields for event in read_events(log) if event.kind == "committed") | {"rollout_id": 1}
            written.append("accepted", rollout_id=1, samples=["1.0", "1.1"], roles=["actor"])
            written.append("committed", **step | {"samples": ["1.0"]})
            for kind, fields in later:
                written.append(kind, **step | fields if kind == "committed" else fields)
        return resume.find_start(args, resume.read_run(args)).rollout

    save(args, 1)
    assert covered() is None  # The log may lack a second step.
    assert covered(("checkpoint", dict(checkpoint="iter_0000001", steps={"actor": [1, 0]}, version=0))) == 1
    assert covered(("checkpoint_began", dict(role="actor", rollout_id=1, kept="always"))) == 1
    assert covered(("committed", dict(step_index=1, samples=[], skipped=["1.1"]))) == 1
    assert covered(("accepted", dict(rollout_id=2, samples=["2.0"], roles=["actor"]))) == 1


def test_an_active_run_is_not_resumed(args):
    with EventLog(drive(args, (0,))), pytest.raises(ConfigError, match="another process"):
        prepare_resume(args)


def test_without_a_checkpoint_one_message_names_the_loss_and_the_options(args):
    drive(args, (0, 1, 2))
    args.save = None
    with pytest.raises(SystemExit, match="no cell is left.*rollouts 0 to 2 is lost. Set --save .* --save-interval"):
        relaunch.restart(args, LOSS)


def test_restarts_from_one_checkpoint_are_bounded(args, monkeypatch):
    commands = []

    def replace_process(command, variables):
        commands.append(command)
        monkeypatch.setenv(*variables.popitem())

    monkeypatch.setattr(relaunch, "_replace_process", replace_process)
    drive(args, (0, 1, 2, 3))
    for checkpoint in (1, 1, 3, 3):
        save(args, checkpoint)
        relaunch.restart(args, LOSS)
    assert commands[0][-2:] == ["--output-dir", args.output_dir]
    with pytest.raises(SystemExit, match="restarted 2 times from the checkpoint of rollout 3"):
        relaunch.restart(args, LOSS)


@pytest.mark.parametrize("kind", [RecoveryTimeout, UpdateKeepsFailing])
def test_one_rollout_between_two_failed_recoveries_is_no_progress(args, monkeypatch, kind):
    monkeypatch.setattr(relaunch, "_replace_process", lambda _, variables: monkeypatch.setenv(*variables.popitem()))
    drive(args, range(7))
    save(args, 0)
    for _ in range(2):  # Other failures do not count towards the row.
        relaunch.restart(args, LOSS)
    for checkpoint in (1, 2, 4, 5):
        save(args, checkpoint)
        relaunch.restart(args, kind("it keeps failing"))
    save(args, 6)
    with pytest.raises(
        SystemExit, match="restarted 2 times in a row, and has only reached the checkpoint of rollout 6"
    ):
        relaunch.restart(args, kind("it keeps failing"))


def test_only_lost_processes_cause_a_restart():
    assert fatal_loss(ray.exceptions.RayTaskError("train", "", LOSS)) == "no cell is left"
    assert "rollout manager" in fatal_loss(ray.exceptions.ActorDiedError())
    assert fatal_loss(ray.exceptions.RayTaskError("reward", "", KeyError("label"))) == ""
    assert fatal_loss(StepFailed("a gradient is not finite")) == ""
    lost = diagnose(ray.exceptions.OwnerDiedError("00", None, ""))
    assert "rollout manager" in fatal_loss(StepFailed("a step fails whenever it is tried", lost))


def test_a_forked_checkpoint_writer_dies_with_its_rank():
    code = """
import os, time
from megatron_rollout.runtime.process import kill_group_on_exit
kill_group_on_exit()
if child := os.fork():
    print(child, flush=True)
time.sleep(120)
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, start_new_session=True) as rank:
        writer = int(rank.stdout.readline())
        assert process_stat(writer) is not None
        rank.kill()
    wait_for(lambda: process_stat(writer) is None, 120)


def test_a_resumed_run_keeps_its_wandb_run_and_one_that_starts_over_does_not(args, monkeypatch):
    def run_id(resumes, **variables):
        monkeypatch.setattr(os, "environ", variables)
        resume.keep_wandb_run(args, resumes)
        return variables.get("WANDB_RUN_ID")

    assert run_id(False) is None
    args.use_wandb = True
    first = run_id(False)
    assert first and run_id(True) == first and os.environ["WANDB_RESUME"] == "allow"
    assert run_id(True, WANDB_RUN_ID="own") == "own"
    assert run_id(False) != first


def test_exclusions_outlive_a_restart_until_an_operator_lifts_them(args):
    with EventLog(drive(args, [0])) as log:
        cell = dict(side="trainer", cell=0, incarnation=1)
        log.append("gpus_excluded", **cell, gpus="", cause="", places=[("a", 0), ("b", 1)])
        log.append("cell_resumed", **cell, places=[("a", 0)])
    run = host_run.Run(args.output_dir, 1, False, ())
    with run.log:
        assert run.history.ledger.excluded_gpus == {("b", 1)}


@pytest.mark.parametrize("is_head", [False, True])
def test_a_restart_shuts_ray_down_only_to_stop_its_own_node(monkeypatch, is_head):
    import ray

    hooks, ran = [ray.shutdown], []
    exit_hooks = SimpleNamespace(unregister=hooks.remove, _run_exitfuncs=lambda: ran.extend(hooks))
    monkeypatch.setattr(relaunch, "atexit", exit_hooks)
    monkeypatch.setattr(ray._private.worker, "_global_node", SimpleNamespace(is_head=lambda: is_head))
    monkeypatch.setattr(relaunch.os, "set_inheritable", lambda *_: None)
    monkeypatch.setattr(relaunch.os, "execve", lambda program, *_: ran.append(program))
    relaunch._replace_process(["python"], {})
    assert ran == [ray.shutdown] * is_head + ["python"]


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({}, []),
        ({"no_save_optim": True}, ["--no-save-optim"]),
    ],
)
def test_options_that_weaken_a_restart_get_a_warning(args, caplog, given, named):
    vars(args).update(given)
    prepare_resume(args)
    assert [message.partition(":")[0] for message in caplog.messages] == named


@pytest.mark.parametrize(
    ("given", "warns"),
    [
        ({"num_trainer_cells": 1, "save": None, "save_interval": None}, True),
        ({"num_trainer_cells": 1, "save_interval": None}, True),
        ({"num_trainer_cells": 1, "save_interval": None, "save_trigger_sentinel": "now"}, False),
        ({"num_trainer_cells": 1}, False),
        ({"num_trainer_cells": 2, "save": None, "save_interval": None}, False),
    ],
)
def test_one_cell_without_saves_gets_a_warning(args, caplog, given, warns):
    vars(args).update(given)
    prepare_resume(args)
    assert ("one trainer cell and saves no checkpoints" in caplog.text) == warns
