"""The dataset position that is saved with a slime checkpoint."""

from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples
from trainer_hooks.frameworks.slime.rollouts.early_position import with_early_position

STOCK = "slime.data.data_source.RolloutDataSourceWithBuffer"


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Manager:
    """A rollout manager that is its own data source, and draws four prompts per rollout."""

    def __init__(self, **changes):
        defaults = dict(save="saved", save_interval=2, num_rollout=5, rollout_global_dataset=True)
        self.args, self.data_source, self.offset, self.saved = SimpleNamespace(**defaults | changes), self, 0, {}

    def _get_rollout_data(self, rollout_id):
        self.offset += 4

    def get_num_rollout_per_epoch(self):
        return 3

    def save(self, rollout_id):
        self.saved[rollout_id] = self.offset


@pytest.mark.parametrize(
    ("changes", "checkpoints"),
    [
        ({}, (1, 3, 4)),
        ({"num_rollout": None, "num_epoch": 2}, (1, 2, 3)),
        ({"data_source_path": STOCK}, range(5)),
        ({"data_source_path": "own.Source"}, (1, 3, 4)),
        ({"data_source_path": "own.Source", "recovery_save_interval": 3}, (1, 2, 3, 4)),
        ({"save": None}, ()),
    ],
)
def test_the_position_is_saved_before_the_model_and_excludes_later_rollouts(changes, checkpoints):
    manager = with_early_position(Manager)(**changes)
    for rollout in range(5):
        manager._get_rollout_data(rollout_id=rollout)
    expected = {rollout: 4 * (rollout + 1) for rollout in checkpoints}
    assert manager.saved == expected
    for rollout in checkpoints:
        manager.data_source.save(rollout)
    assert manager.saved == expected


def test_a_full_disk_ends_the_run_only_in_a_rollout_that_is_to_be_saved(tmp_path):
    class Full(Manager):
        def save(self, rollout_id):
            position_file(tmp_path, rollout_id).touch()
            raise OSError("No space left on device")

    (tmp_path / "rollout").mkdir()
    manager = with_early_position(Full)(save=tmp_path, data_source_path=STOCK)
    manager._get_rollout_data(rollout_id=0)
    assert not position_file(tmp_path, 0).exists()
    with pytest.raises(OSError):
        manager._get_rollout_data(rollout_id=1)


def test_a_custom_data_source_that_cannot_save_for_a_due_checkpoint_ends_the_run():
    class Full(Manager):
        def save(self, rollout_id):
            raise OSError("No space left on device")

    manager = with_early_position(Full)(data_source_path="own.Source", recovery_save_interval=1)
    with pytest.raises(OSError):
        manager._get_rollout_data(rollout_id=0)


def test_open_samples_of_rollouts_without_a_save_do_not_pile_up(tmp_path):
    args = SimpleNamespace(save=str(tmp_path), train_backend="megatron", num_critic_only_steps=4)
    source = SimpleNamespace(_options=args, unscheduled=set(range(9)) - {1})  # Checkpoint 1 is in a role's directory.
    (tmp_path / "rollout").mkdir()
    for rollout in range(9):
        KeepsOpenSamples._write_and_prune(source, tmp_path / f"rollout/open_samples_{rollout}.pickle", {}, rollout)
    assert sorted(path.stem[-1] for path in tmp_path.glob("rollout/*")) == list("1678")
