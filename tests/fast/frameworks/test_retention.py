"""--save-retain-interval never takes the last checkpoint that all roles have."""

import random
from types import SimpleNamespace

import pytest
from experiments import Experiment, no_ray, run_baseline, write_checkpoint  # noqa: F401

from trainer_hooks.frameworks.checkpoints import retention, role_saver
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.retention import Pruner, is_retained
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import completed


def kept(directory):
    return sorted(int(path.name[5:]) for path in directory.glob("iter_*"))


def test_the_frameworks_rollouts_are_retained_at_any_save_interval():
    def retained(rollouts, **options):
        return [rollout for rollout in rollouts if is_retained(SimpleNamespace(**options), rollout)]

    assert retained(range(11), save_retain_interval=5, save_interval=1) == [0, 4, 5, 9, 10]
    assert retained(range(19, 220, 20), save_retain_interval=20, save_interval=20) == []
    assert retained(range(19, 220, 20), save_retain_interval=100, save_interval=20) == [99, 199]


@pytest.mark.parametrize("killed", ["", "before", "after"])
def test_only_a_kill_between_a_save_and_its_deletion_leaves_a_checkpoint_behind(tmp_path, killed):
    run = Experiment(tmp_path, "a", save_retain_interval=4)
    run.launch(4, killed)
    run.launch(7 - run.launch(0))
    assert kept(run.save) == [0, *[2] * (killed == "after"), 3, 4, 6] and run.is_right


def test_what_was_saved_to_be_kept_stays(tmp_path):
    """Those are another run's checkpoints, those that the present options retain or do not concern, and links."""
    run_baseline(tmp_path / "save", 2)
    run = Experiment(tmp_path, "a", in_place=True)
    run.launch(1)
    run.more["save_retain_interval"] = 2
    run.launch(3)
    path_of(run.save, 5).rename(tmp_path / "elsewhere")
    path_of(run.save, 5).symlink_to(tmp_path / "elsewhere")
    run.more["save_retain_interval"] = 100
    run.launch(3)
    assert kept(run.save) == [0, 1, 2, 3, 4, 5, 8] and (tmp_path / "elsewhere/metadata.json").exists()


def test_a_checkpoint_that_another_run_has_overwritten_stays(tmp_path):
    run = Experiment(tmp_path, "a", save_retain_interval=100)
    run.launch(2)
    run.launch(1, after_check=lambda: write_checkpoint(SimpleNamespace(save=run.save), 1, []))
    assert kept(run.save) == [0, 1, 2]


def test_a_complete_checkpoint_whose_writer_cannot_be_read_stays(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "identity_of", lambda *_: None)
    run = Experiment(tmp_path, "a", save_retain_interval=100)
    run.launch(3)
    assert kept(run.save) == [0, 1, 2]


class Role:
    """The cells of one role, whose asynchronous saves end when the test says so."""

    def __init__(self, root, role, pruner, log):
        self.args = SimpleNamespace(
            save=str(root / role), save_interval=1, save_retain_interval=1000, async_save=True, use_critic=True,
            num_critic_only_steps=3,
        )  # fmt: skip
        Settings(self.args).checkpoint_identity = "driver"
        self.role, self.log, self.version = role, log, 0
        self.arbiter = SimpleNamespace(committed={})
        self.cell = SimpleNamespace(alive=True, index=0)
        self.writing = None
        self.saver = RoleSaver(self.args, self, pruner=pruner)

    def save_on_one(self, *_, **__):
        return self.cell, []

    def end_write(self):
        if self.writing is not None:
            write_checkpoint(self.args, self.writing, [])
        self.writing = None

    def save(self, rollout):
        self.end_write()
        self.saver.save(rollout, force_sync=False)
        self.writing = rollout
        path_of(self.args.save, rollout).mkdir()

    def die(self):
        self.cell.alive = False
        self.cell = SimpleNamespace(alive=True, index=0)
        self.writing = None


def first_gap(root, seed):
    """Let writes end or die in a random order. Return the first rollout after which a restart would find nothing."""
    rng = random.Random(seed)
    log = SimpleNamespace(append=lambda *_, **__: None, flush=lambda: True, path=root / "events.jsonl")
    pruner = Pruner()
    actor, critic = (Role(root, role, pruner, log) for role in ("actor", "critic"))
    best = None
    for rollout in range(1, 14):
        for role in (critic,) if rollout < 3 else (actor, critic):
            rng.choice((role.die, role.end_write, lambda: None))()
            role.arbiter.committed[role.role] = rollout, 0
            role.saver.finalize()
            role.save(rollout)
            pruner.finish()
            both = set(dict(completed(critic.args.save))) & {1, 2, *dict(completed(actor.args.save))}
            if best is not None and max(both, default=-1) < best:
                return rollout
            best = max(both, default=None)
    assert best is None or min(kept(root / "critic")) == best, "older checkpoints are gone, also unfinished ones"
    return None


@pytest.mark.parametrize("seed", range(8))
def test_no_order_of_deaths_loses_the_last_common_checkpoint(tmp_path, seed):
    assert first_gap(tmp_path, seed) is None


def test_those_orders_catch_a_critic_that_prunes_without_the_actor(tmp_path, monkeypatch):
    monkeypatch.setattr(role_saver, "saving_roles", lambda args, rollout: ("critic",))
    assert any(first_gap(tmp_path / str(seed), seed) is not None for seed in range(8))


def test_nothing_is_deleted_while_the_log_lacks_the_newer_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(role_saver, "_LOG_WAIT_S", 0.0)
    pruner = Pruner()
    critic = Role(
        tmp_path,
        "critic",
        pruner,
        SimpleNamespace(append=lambda *_, **__: None, flush=lambda: False, path=tmp_path / "log"),
    )
    for rollout in (1, 2, 3):
        critic.save(rollout)
    pruner.finish()
    assert kept(tmp_path / "critic") == [1, 2, 3]


def test_a_deletion_that_fails_costs_no_run_and_leaves_no_checkpoint_that_looks_complete(tmp_path, monkeypatch, caplog):
    def fail(path):
        raise PermissionError(path)

    monkeypatch.setattr(retention.shutil, "rmtree", fail)
    run = Experiment(tmp_path, "a", save_retain_interval=100)
    run.launch(3)
    assert sorted(dict(completed(run.save))) == [0, 2] and "iter_0000001 was not deleted" in caplog.text
