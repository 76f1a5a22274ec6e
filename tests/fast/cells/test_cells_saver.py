"""Which cell saves. Ranks are threads."""

from types import SimpleNamespace

from train_groups import group_of, whole

from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver


def test_asynchronous_saves_stay_on_one_cell(tmp_path):
    with group_of(2, tmp_path / "log") as (group, _):
        saver = RoleSaver(SimpleNamespace(async_save=True, save=str(tmp_path)), group)
        group.cells[1].actors[0].worker.save_model = lambda rollout, force_sync: "cell 1"
        group.suspend(0)
        assert saver.save(0, force_sync=False) == ["cell 1"]
        group.resume(0)
        whole(group)
        assert saver.save(1, force_sync=False) == ["cell 1"]
