"""`RUN[:N]` names a checkpoint of a run's own history, and --from begins a new run with it."""

import shutil

import pytest
from saving_runs import Script

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import run_point
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.identity import identity_in
from trainer_hooks.runs import directory


def resolve(point):
    return directory.resolve(point, identity_in)


def run_in(path, **options):
    save = f"{path}/checkpoints"
    return Script(path, output_dir=str(path), save=save, load=save, **options)


@pytest.mark.parametrize("name", ["moved", "moved/checkpoints"])
def test_a_point_is_the_newest_or_the_named_checkpoint_that_both_roles_have(tmp_path, name):
    run_in(tmp_path / "a", use_critic=True).run_in_cells(6)
    save = (tmp_path / "a").rename(tmp_path / "moved") / "checkpoints"
    shutil.rmtree(path_of(f"{save}_critic", 5))
    for suffix, rollout in (("", 3), (":1", 1)):
        expected = rollout, {"actor": path_of(save, rollout), "critic": path_of(f"{save}_critic", rollout)}
        assert resolve(run_point(f"{tmp_path}/{name}{suffix}")) == expected


def test_a_point_is_found_in_a_save_outside_the_run(tmp_path):
    Script(tmp_path).run_in_cells(2)
    assert resolve(run_point(f"{tmp_path}/output")).folders["actor"] == tmp_path / "save/iter_0000001"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("a:2", "those of the rollouts 1, 3"),
        ("b", "is no directory"),
        ("a/checkpoints/rollout", "has no complete checkpoint"),
    ],
)
def test_a_point_that_selects_nothing_is_refused(tmp_path, name, message):
    run_in(tmp_path / "a").run_in_cells(4)
    with pytest.raises(ConfigError, match=message):
        resolve(run_point(f"{tmp_path}/{name}"))


@pytest.mark.parametrize("name", ["a:3", "a/checkpoints:3", "a/checkpoints/iter_0000003", "a/checkpoints"])
def test_a_point_needs_no_tracker_file(tmp_path, name):
    run_in(tmp_path / "a").run_in_cells(4)
    (tmp_path / "a/checkpoints/latest_checkpointed_iteration.txt").unlink()
    assert resolve(run_point(f"{tmp_path}/{name}")).rollout == 3


@pytest.mark.parametrize("log_is", ["damaged", "cut short"])
def test_a_checkpoint_outlasts_its_log(tmp_path, log_is):
    script, log = run_in(tmp_path), tmp_path / "events.jsonl"
    script.run_in_cells(6)
    lines = log.read_text().splitlines(keepends=True)
    place = next(place for place, line in enumerate(lines) if '"accepted"' in line and '"rollout_id":4' in line)
    log.write_text("".join([*lines[:place], *(lines[place + 1 :] if log_is == "damaged" else ())]))
    with pytest.raises(ConfigError, match="checksum|iter_0000005 is not in the event log"):
        script.run_in_cells(0)
    assert resolve(run_point(str(tmp_path))).folders["actor"] == path_of(tmp_path / "checkpoints", 5)
