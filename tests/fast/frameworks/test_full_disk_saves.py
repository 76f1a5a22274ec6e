"""A recovery save that fails is removed and skipped, and no failure costs the run's last checkpoint."""

import errno
from types import SimpleNamespace

import pytest
from saving_runs import Script, rollouts_in, weights_in

from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import directories
from trainer_hooks.frameworks.checkpoints.directories import is_complete
from trainer_hooks.frameworks.checkpoints.retention import Pruner
from trainer_hooks.frameworks.seam.settings import SETTINGS
from trainer_hooks.runs.folders import tracked


class SmallDisk(Script):
    """Its disk has room for `room` checkpoints of one role. The next one fills it."""

    def __init__(self, root, monkeypatch, room, **options):
        super().__init__(root, **dict(recovery_save_interval=1, save_interval=100) | options)
        self.root, self.room = root, room
        monkeypatch.setattr(directories, "is_full", lambda _: len(list(root.glob("*/iter_*/common.pt"))) > self.room)

    @property
    def saves(self):
        return [self.options["save"] + suffix for suffix in ("", "_critic")[: 1 + self.options["use_critic"]]]

    def before_write(self, trainer, rollout):
        self.writer = trainer

    def point(self, name):
        for save in self.saves:
            assert tracked(save) is None or is_complete(save, tracked(save))
        if name == "write" and directories.is_full(self.root):
            self.writer._writing = None
            raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    ("use_critic", "room", "kept"), [(0, 0, []), (0, 1, [0]), (1, 1, []), (1, 2, [0]), (1, 3, [0])]
)
def test_the_run_goes_on_and_resumes_from_what_has_fitted(tmp_path, monkeypatch, use_critic, room, kept):
    script = SmallDisk(tmp_path, monkeypatch, room, use_critic=bool(use_critic))
    script.run_in_cells(4)
    assert [(rollouts_in(save), tracked(save)) for save in script.saves] == [(kept, max(kept, default=None))] * len(
        script.saves
    )
    script.room = 10
    script.run_in_cells(1)
    assert len(script.trainers["actor"].weights) == 2 * (len(kept) + 1)
    assert [rollouts_in(save) for save in script.saves] == [[len(kept)]] * len(script.saves)


@pytest.mark.parametrize("use_critic", [False, True])
def test_the_scripts_save_never_takes_the_space_of_the_only_checkpoint(tmp_path, monkeypatch, use_critic):
    """Another job might take that space first."""
    script = SmallDisk(tmp_path, monkeypatch, 1 + use_critic, use_critic=use_critic, num_rollout=3)
    with pytest.raises(OSError, match="No space left"):
        script.run_in_cells(3)
    assert all(weights_in(save, 0) for save in script.saves)
    script.room = 10
    script.run_in_cells(3)
    assert script.trainers["actor"].loaded == 0 and all(rollouts_in(save) == [2] for save in script.saves)


def test_the_scripts_save_takes_the_space_of_earlier_recovery_checkpoints(tmp_path, monkeypatch):
    script = SmallDisk(tmp_path, monkeypatch, 2, num_rollout=3, recovery_save_interval=None)
    monkeypatch.setattr(directories, "lacks_room", lambda save: len(rollouts_in(save)) >= script.room)
    script.options[SETTINGS] = {"measures_recovery_interval": True}
    for rollouts in (1, 2):  # The checkpoint from which the user has resumed would stay.
        script.run_in_cells(rollouts)
    assert rollouts_in(script.saves[0]) == [2]


@pytest.mark.parametrize("use_critic", [False, True])
@pytest.mark.parametrize("where", ["rank", "driver"])
@pytest.mark.parametrize("error", [OSError(errno.EROFS, "Read-only file system"), RuntimeError("iostream error")])
def test_every_failure_of_a_recovery_save_is_logged_and_skipped(tmp_path, monkeypatch, error, where, use_critic):
    script = Script(tmp_path, recovery_save_interval=1, save_interval=100, use_critic=use_critic)
    begin_save = Pruner.begin_save

    def fail(place, role, rollout):
        if (place, role, rollout) == (where, "actor", 1):
            raise error

    script.before_write = lambda trainer, rollout: fail("rank", trainer.role, rollout)
    monkeypatch.setattr(Pruner, "begin_save", lambda *at, **how: fail("driver", *at[1:]) or begin_save(*at, **how))
    script.run_in_cells(2)
    (failed,) = [event for event in read_events(script.run.log.path) if event.kind == "checkpoint_failed"]
    assert str(error) in failed["cause"]
    assert all((rollouts_in(one.args.save), tracked(one.args.save)) == ([0], 0) for one in script.trainers.values())
    script.run_in_cells(0)
    assert script.trainers["actor"].loaded == 0


def test_a_recovery_save_that_cannot_fit_is_not_begun(tmp_path, monkeypatch):
    """In the background, it would keep the disk full while the next rollout saves its dataset position."""
    script = Script(tmp_path, recovery_save_interval=1, save_interval=100, async_save=True)
    script.run_in_cells(2)
    monkeypatch.setattr(directories.shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 30, free=10))
    script.before_write = lambda *_: pytest.fail("it has begun to write")
    script.run_in_cells(3)
    assert tracked(tmp_path / "save") == 0 and rollouts_in(tmp_path / "save") == [0]
