"""`RUN[:N]` names a checkpoint of a run's own history, and --from begins a new run with it."""

import shutil

import pytest
from saving_runs import Script

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import run_point
from trainer_hooks.frameworks.checkpoints.branches import resolve
from trainer_hooks.frameworks.checkpoints.directories import path_of


def run_in(directory, **options):
    save = f"{directory}/checkpoints"
    return Script(directory, output_dir=str(directory), save=save, load=save, **options)


@pytest.mark.parametrize("name", ["moved", "moved/checkpoints"])
def test_a_point_is_the_newest_or_the_named_checkpoint_that_both_roles_have(tmp_path, name):
    run_in(tmp_path / "a", use_critic=True).run_in_cells(6)
    save = (tmp_path / "a").rename(tmp_path / "moved") / "checkpoints"
    shutil.rmtree(path_of(f"{save}_critic", 5))
    for suffix, rollout in (("", 3), (":1", 1)):
        expected = {"actor": (str(save), rollout), "critic": (f"{save}_critic", rollout)}
        assert resolve(run_point(f"{tmp_path}/{name}{suffix}")) == expected


def test_a_point_is_found_in_a_save_outside_the_run(tmp_path):
    Script(tmp_path).run_in_cells(2)
    assert resolve(run_point(f"{tmp_path}/output"))["actor"].path == tmp_path / "save/iter_0000001"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("a:2", "those of the rollouts 1, 3"),
        ("b", "no such directory"),
        ("a/checkpoints/iter_0000003", "Name it as .*/a/checkpoints:3"),
        ("a/checkpoints/rollout", "has no complete checkpoint"),
    ],
)
def test_a_point_that_selects_nothing_is_refused(tmp_path, name, message):
    run_in(tmp_path / "a").run_in_cells(4)
    with pytest.raises(ConfigError, match=message):
        resolve(run_point(f"{tmp_path}/{name}"))
