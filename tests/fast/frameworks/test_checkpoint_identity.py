"""Experiments that share --save. The launcher, the saver and the audit are real, and the weights are a list of steps."""

import os
import random
import shutil
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from experiments import Experiment, no_ray, run_baseline, write_checkpoint  # noqa: F401

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.identity import identity_of
from trainer_hooks.frameworks.seam.settings import Settings


def overwrite(root, rollouts):
    """Copy another run's checkpoints over those in --save. The launcher would not let that run save there."""
    other = Experiment(root / "other", "b")
    other.launch(rollouts)
    shutil.copytree(other.save, root / "save", dirs_exist_ok=True)


@pytest.mark.parametrize("killed", ["", "before", "after"])
@pytest.mark.parametrize("other", ["cells", "baseline"])
def test_a_checkpoint_that_another_run_has_overwritten_is_refused(tmp_path, other, killed):
    first = Experiment(tmp_path, "a")
    first.launch(2, killed)
    overwrite(tmp_path, 2) if other == "cells" else run_baseline(first.save, 2)
    with pytest.raises(ConfigError, match="belongs to another run|checkpoints of another run"):
        first.launch(1)


def test_a_checkpoint_that_was_complete_but_not_logged_is_loaded(tmp_path):
    run = Experiment(tmp_path, "a")
    run.launch(2, "after")
    assert run.launch(1) == 2 and run.is_right and run.problems() == []


def test_a_copy_with_other_file_times_is_loaded(tmp_path, caplog):
    run = Experiment(tmp_path, "a")
    run.launch(2)
    run.save = shutil.copytree(run.save, tmp_path / "copy")
    for file in run.save.rglob("*"):
        os.utime(file, (0, 0))
    assert run.launch(1) == 2 and run.is_right and run.problems() == [] and "another" not in caplog.text.lower()


def test_a_run_resumes_although_another_has_overwritten_an_earlier_checkpoint_and_the_tracker_file(tmp_path):
    run = Experiment(tmp_path, "a")
    run.launch(3)
    overwrite(tmp_path, 1)
    assert run.launch(1) == 3 and run.is_right


def test_the_checkpoint_that_a_run_began_with_is_refused_once_it_is_replaced(tmp_path):
    run_baseline(tmp_path / "save", 2)
    run = Experiment(tmp_path, "a", in_place=True)
    assert [run.launch(1, "before"), run.launch(1, "before")] == [2, 2] and run.problems() == []
    overwrite(tmp_path, 2)
    with pytest.raises(ConfigError, match="it began with the checkpoint of rollout 1"):
        run.launch(1)


def test_a_run_warns_once_about_another_that_began_to_save_later(tmp_path, caplog):
    run = Experiment(tmp_path, "a")
    run.launch(3, after_check=lambda: run_baseline(run.save, 1))
    assert [message.partition(" in --save")[0] for message in caplog.messages] == ["Another run has saved rollout 0"]


def test_the_audit_notices_a_checkpoint_that_was_replaced_after_the_check(tmp_path):
    run = Experiment(tmp_path, "a")
    run.launch(2)
    run.launch(1, after_check=lambda: run_baseline(run.save, 2))
    (problem,) = run.problems()
    assert not run.is_right and "has loaded a checkpoint of rollout 1 that another run has written" in problem


def test_a_run_of_an_earlier_release_resumes_but_not_from_a_later_releases_run(tmp_path, monkeypatch):
    run = Experiment(tmp_path, "a")
    with monkeypatch.context() as patched:
        patched.setattr(resume, "uuid", SimpleNamespace(uuid4=lambda: SimpleNamespace(hex="")))
        run.launch(2)
    assert identity_of(run.save, 1) == "" and run.launch(1, "before") == 2 and run.is_right and run.problems() == []
    overwrite(tmp_path, 2)
    with pytest.raises(ConfigError, match="belongs to another run"):
        run.launch(1)


def wrong_resumes(root, seed):
    """Interleave three experiments and a baseline. Return how many launches went on from other weights than their own."""
    rng = random.Random(seed)
    runs = [Experiment(root, name, in_place=rng.random() < 0.5) for name in "abc"]
    wrong, previous = 0, None
    for _ in range(8):
        if rng.random() < 0.15:
            run_baseline(root / "save", rng.randint(1, 3))
            previous = None
            continue
        run = rng.choice(runs)
        try:
            run.launch(rng.randint(2, 3), rng.choice(["", "before", "after"]))
        except ConfigError:
            assert run is not previous, "a run whose checkpoint is the latest was refused"
            continue
        wrong += not run.is_right
        assert bool(run.problems()) != run.is_right
        previous = run
    return wrong


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(12))
def test_no_order_of_launches_makes_a_run_load_other_weights(tmp_path, seed):
    assert wrong_resumes(tmp_path, seed) == 0


def test_those_orders_and_the_audit_catch_a_launcher_that_trusts_file_times(tmp_path, monkeypatch):
    monkeypatch.setattr(resume, "identity_in", lambda folder: None)
    assert any(wrong_resumes(tmp_path / str(seed), seed) for seed in range(12))


def test_an_actor_that_has_not_trained_yet_returns_only_to_its_initial_weights(tmp_path):
    actor = SimpleNamespace(load=str(tmp_path / "actor"), save=str(tmp_path / "actor"), finetune=True)
    critic = SimpleNamespace(save=str(tmp_path / "critic"))
    args = SimpleNamespace(
        **vars(actor),
        use_critic=True,
        num_critic_only_steps=2,
        critic_load=None,
        critic_save=critic.save,
        output_dir=str(tmp_path),
    )
    Settings(critic).checkpoint_identity = "driver"
    write_checkpoint(critic, 0, [])
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="run", trainer_cells=1, rollout_cells=0, generates=False)
        log.append("loaded", role="actor", rollout_id=None, identity=None, saves_as="driver")
        log.append("accepted", rollout_id=0, samples=["0.0"], roles=["critic"])
        log.append("checkpoint_began", role="critic", rollout_id=0, kept="always")
    assert resume.choose_start(args, resume.read_run(args)).rollout == 0
    run_baseline(actor.save, 4)
    args.finetune = False  # The framework finds a checkpoint in --load.
    with pytest.raises(ConfigError):
        resume.choose_start(args, resume.read_run(args))


def test_the_identity_is_read_from_the_legacy_format_and_damage_hides_it(tmp_path, caplog):
    args = Namespace()
    Settings(args).checkpoint_identity = "driver"
    (file := path_of(tmp_path, 0) / "mp_rank_00/model_optim_rng.pt").parent.mkdir(parents=True)
    torch.save({"args": args}, file)
    assert identity_of(tmp_path, 0) == "driver"
    file.write_bytes(file.read_bytes()[:50])
    assert identity_of(tmp_path, 0) is None and "Cannot tell which run" in caplog.text


def _save_with_megatron(rank, world, directory):
    from megatron.core import dist_checkpointing

    args = Namespace()
    Settings(args).checkpoint_identity = "driver"
    weight = dist_checkpointing.ShardedTensor.from_rank_offsets("weight", torch.ones(2))
    path_of(directory, 0).mkdir()
    dist_checkpointing.save({"args": args, "weight": weight}, str(path_of(directory, 0)))


@pytest.mark.e2e
def test_the_identity_is_read_from_a_checkpoint_of_this_megatron_core(one_rank, tmp_path):
    one_rank.run(_save_with_megatron, str(tmp_path))
    assert identity_of(tmp_path, 0) == "driver"
