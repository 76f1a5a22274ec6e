"""A recovery save that fills the disk is removed, and never costs a checkpoint of the script."""

import errno
from types import SimpleNamespace

import pytest
from saving_runs import Killed, Script, rollouts_in, weights_in

from trainer_hooks.frameworks.checkpoints import directories
from trainer_hooks.frameworks.checkpoints.directories import is_complete, path_of, tracked


class SmallDisk(Script):
    """Its disk has room for `room` checkpoints of one role. The next one fills it."""

    def __init__(self, root, monkeypatch, room, **options):
        super().__init__(root, **dict(recovery_save_interval=1, save_interval=100) | options)
        self.root, self.room, self.kills_at_write = root, room, None
        monkeypatch.setattr(directories, "is_full", lambda _: len(list(root.glob("*/iter_*/common.pt"))) > self.room)

    @property
    def saves(self):
        return [self.options["save"] + suffix for suffix in ("", "_critic")[: 1 + self.options["use_critic"]]]

    def before_write(self, trainer, rollout):
        self.writer, self.writing = trainer, rollout

    def point(self, name):
        for save in self.saves:
            assert tracked(save) is None or is_complete(save, tracked(save))
        if name == "write" and self.writing == self.kills_at_write:
            raise Killed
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
def test_the_script_saves_wherever_the_framework_alone_could(tmp_path, monkeypatch, use_critic):
    script = SmallDisk(tmp_path, monkeypatch, 2 + 2 * use_critic, use_critic=use_critic, save_interval=3, num_rollout=6)
    script.run_in_cells(6)
    assert [rollouts_in(save) for save in script.saves] == [[2, 5]] * len(script.saves)


def test_a_kill_after_the_scripts_save_has_taken_the_space_returns_to_the_scripts_last_one(tmp_path, monkeypatch):
    script = SmallDisk(tmp_path, monkeypatch, 2, save_interval=3)
    before_write = script.before_write

    def kill_second_attempt(trainer, rollout):
        script.kills_at_write = 5 if rollout == 5 and not path_of(script.saves[0], 3).exists() else None
        before_write(trainer, rollout)

    script.before_write = kill_second_attempt
    with pytest.raises(Killed):
        script.run_in_cells(6)
    monkeypatch.setenv("TRAINER_HOOKS_RESTART_STATE", '{"is_restart": true}')
    script.run_in_cells(0)
    assert script.trainers["actor"].weights == weights_in(script.saves[0], 2) and tracked(script.saves[0]) == 2


def test_another_failure_of_a_recovery_save_is_not_ignored(tmp_path, monkeypatch):
    script = SmallDisk(tmp_path, monkeypatch, 10)

    def fail(trainer, rollout):
        raise OSError(errno.EIO, "Input/output error")

    script.before_write, script.writing = fail, None
    with pytest.raises(OSError, match="Input/output error"):
        script.run_in_cells(1)


def test_a_recovery_save_that_cannot_fit_is_not_begun(tmp_path, monkeypatch):
    """In the background, it would keep the disk full while the next rollout saves its dataset position."""
    script = Script(tmp_path, recovery_save_interval=1, save_interval=100, async_save=True)
    script.run_in_cells(2)
    monkeypatch.setattr(directories.shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 30, free=10))
    script.before_write = lambda *_: pytest.fail("it has begun to write")
    script.run_in_cells(3)
    assert tracked(tmp_path / "save") == 0 and rollouts_in(tmp_path / "save") == [0]
