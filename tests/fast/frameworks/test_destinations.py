"""A launch writes only over its own checkpoints and exports, with and without cells."""

import shutil
import sys
from argparse import Namespace
from pathlib import Path
from unittest import mock

import pytest
from saving_runs import Killed, Script, rollouts_in

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.directories import lock
from trainer_hooks.frameworks.checkpoints import destinations
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.resume import prepare_without_cells
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.runs.folders import TRACKER

OTHERS = "has the checkpoints of another run, which this launch would overwrite. Pass a new --save"
OTHERS_EXPORT = "which this run has not exported. Pass a new --save-hf"
with_and_without_cells = pytest.mark.parametrize("cells", [1, None], ids=["cells", "no cells"])


def launch(script, rollouts, more=""):
    """Run the script through the launcher, and write its exports."""
    script.exports = []
    try:
        with mock.patch.object(sys, "argv", ["train.py", "--load", script.options["load"], *more.split()]):
            if script.options["num_trainer_cells"]:
                script.run_in_cells(rollouts, more)
            else:
                prepare_without_cells(script.parse(more))
                script.run_alone(rollouts, more)
    finally:
        for rollout in script.exports:
            folder = Path(script.options["save_hf"].format(rollout_id=rollout))
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "model.safetensors").write_text(str(script.launches))


def second_run(script, root, **options):
    return Script(root, **script.options | {"output_dir": f"{root}/second", "load": "initial"} | options)


def files(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@with_and_without_cells
@pytest.mark.parametrize("lora_rank", [0, 8])
def test_a_second_experiment_is_refused_and_changes_nothing(tmp_path, cells, lora_rank):
    first = Script(tmp_path, num_trainer_cells=cells, lora_rank=lora_rank)
    launch(first, 4)
    before = files(tmp_path)
    with pytest.raises(ConfigError, match=f"--save {tmp_path}/save {OTHERS}"):
        launch(second_run(first, tmp_path), 2)
    assert files(tmp_path) == before
    launch(second_run(first, tmp_path, save=f"{tmp_path}/new"), 2)


@with_and_without_cells
@pytest.mark.parametrize("more", ["--ckpt-step 1", "--finetune", "--start-rollout-id 0"])
@pytest.mark.parametrize("use_critic", [False, True])
def test_a_launch_may_save_where_it_loads_but_not_go_back_there(tmp_path, cells, more, use_critic):
    first = Script(tmp_path, num_trainer_cells=cells, use_critic=use_critic)
    launch(first, 4)
    second, before = second_run(first, tmp_path, load=first.options["save"]), files(tmp_path)
    with pytest.raises(ConfigError, match="iter_0000003 is complete, and no launch goes back in place"):
        launch(second, 2, more)
    assert files(tmp_path) == before
    launch(second, 2)
    assert {trainer.loaded for trainer in second.trainers.values()} == {3}


@with_and_without_cells
def test_a_critics_directory_is_protected_too(tmp_path, cells):
    first = Script(tmp_path, num_trainer_cells=cells, use_critic=True)
    launch(first, 2)
    shutil.rmtree(tmp_path / "save")
    with pytest.raises(ConfigError, match=f"The critic's --save {tmp_path}/save_critic {OTHERS}"):
        launch(second_run(first, tmp_path, load=first.options["save"]), 2)


@with_and_without_cells
@pytest.mark.parametrize("load", ["save", "initial"])
def test_a_job_that_was_killed_in_its_first_save_is_requeued(tmp_path, cells, load):
    script = Script(tmp_path, num_trainer_cells=cells, load=f"{tmp_path}/{load}")
    script.has_write_ended = lambda: False
    script.options |= dict(async_save=True, save_hf=f"{tmp_path}/hf")
    launch(script, 2)
    assert rollouts_in(tmp_path / "save") == script.exports == [1] and not (tmp_path / "save" / TRACKER).exists()
    launch(script, 2)


def test_a_lora_run_starts_over_twice_beside_its_unfinished_adapter(tmp_path):
    script = Script(tmp_path, num_trainer_cells=1, lora_rank=8, async_save=True)
    script.has_write_ended = lambda: False
    launch(script, 2)
    (path_of(tmp_path / "save", 1) / "adapter/adapter_megatron_rank0.pt").stat()
    with mock.patch.object(script, "point", side_effect=Killed), pytest.raises(Killed):
        launch(script, 2)
    launch(script, 2)


def test_without_cells_only_an_adapter_path_continues_lora(tmp_path):
    script = Script(tmp_path, num_trainer_cells=None, lora_rank=8)
    launch(script, 4)
    adapter = path_of(tmp_path / "save", 3) / "adapter"
    with pytest.raises(ConfigError, match=f"To continue from them, pass --lora-adapter-path {adapter}"):
        launch(script, 2)
    script.options["lora_adapter_path"] = str(adapter)
    launch(script, 2)


def test_a_missing_tracker_file_does_not_give_up_a_run(tmp_path):
    script = Script(tmp_path, num_trainer_cells=None)
    launch(script, 2)
    (tmp_path / "save" / TRACKER).unlink()
    with pytest.raises(ConfigError, match=f"{OTHERS}.* and restore {tmp_path}/save/{TRACKER}"):
        launch(script, 4)


def test_a_job_in_which_only_the_critic_has_trained_does_not_start_over_without_cells(tmp_path):
    script = Script(tmp_path, num_trainer_cells=None, use_critic=True, num_critic_only_steps=4)
    launch(script, 4)
    shutil.rmtree(tmp_path / "save")
    with pytest.raises(ConfigError, match=f"The critic's --save {tmp_path}/save_critic {OTHERS}"):
        launch(script, 2)


@pytest.mark.parametrize(
    "content", ["iter_0000005/model/.metadata", "iter_0000005/mp_rank_00/a.pt", "release/a.distcp"]
)
def test_fsdp_the_legacy_format_and_a_converted_model_count(tmp_path, content):
    (file := tmp_path / "save" / content).parent.mkdir(parents=True)
    file.touch()
    (tmp_path / "save" / TRACKER).write_text("release" if "release" in content else "5")
    with pytest.raises(ConfigError, match=OTHERS):
        launch(Script(tmp_path, num_trainer_cells=None, load="initial"), 0)
    shutil.rmtree(tmp_path / "save" / Path(content).parts[0])
    launch(Script(tmp_path, num_trainer_cells=None, load="initial"), 0)


@pytest.mark.parametrize("options", [{"save_interval": None}, {"num_rollout": 0}, {"scratch_dir": "trial"}])
def test_a_launch_that_saves_nothing_and_a_trial_pass(tmp_path, options):
    first = Script(tmp_path, num_trainer_cells=None)
    launch(first, 2)
    launch(second_run(first, tmp_path, **options), 0)


@with_and_without_cells
@pytest.mark.parametrize("export", ["hf", "hf/{rollout_id}", "hf1{rollout_id:03d}"])
def test_exports_belong_to_the_run_that_wrote_them(tmp_path, cells, export):
    first = Script(tmp_path / "a", num_trainer_cells=cells, save_hf=f"{tmp_path}/a/{export}")
    launch(first, 4)
    launch(first, 2)
    other = Script(tmp_path / "b", num_trainer_cells=cells)
    launch(other, 2)
    for run in (other, Script(tmp_path / "c", num_trainer_cells=cells)):
        run.options["save_hf"] = first.options["save_hf"]
        with pytest.raises(ConfigError, match=OTHERS_EXPORT):
            launch(run, 2)
    moved = (tmp_path / "a").rename(tmp_path / "moved")
    launch(Script(moved, num_trainer_cells=cells, save_hf=f"{moved}/{export}"), 2)


def test_a_branch_may_add_later_exports_but_replace_none(tmp_path):
    first = Script(tmp_path, num_trainer_cells=1, save_hf=f"{tmp_path}/hf/{{rollout_id}}")
    launch(first, 4)
    branch = second_run(first, tmp_path, load=first.options["save"], save=f"{tmp_path}/branch")
    with pytest.raises(ConfigError, match=f"would replace the model in {tmp_path}/hf/3"):
        launch(branch, 2, "--ckpt-step 1")
    launch(branch, 2)


def test_a_run_keeps_its_export_in_a_new_save_directory(tmp_path):
    script = Script(tmp_path, num_trainer_cells=1, save_hf=f"{tmp_path}/hf")
    launch(script, 2)
    script.options["save"] = f"{tmp_path}/new"
    launch(script, 2)
    assert script.exports == [3]


def test_two_launches_do_not_share_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(destinations, "_locks", {})
    roles = options_by_role(Script(tmp_path, use_critic=True).parse())
    (tmp_path / "save_critic").mkdir()
    with lock(tmp_path / "save_critic"), pytest.raises(ConfigError, match="save_critic is in use by a run"):
        destinations.lock_saves(roles)
    destinations.lock_saves(roles)
    with pytest.raises(BlockingIOError):
        lock(tmp_path / "save")
    for file in destinations._locks.values():
        file.close()


def critic_of(root, load, save, **options):
    """Return the critic's directories in slime, which has no option for them."""
    args = Namespace(use_critic=True, load=f"{root}/{load}", save=f"{root}/{save}", **options)
    critic = options_by_role(args)["critic"]
    return Path(critic.load).name, Path(critic.save).name


def test_the_critic_has_its_own_directory_and_resumes_with_its_actor(tmp_path):
    assert critic_of(tmp_path, "initial", "save/") == ("initial", "save_critic")
    Script(tmp_path, use_critic=True).run_alone(4)
    assert critic_of(tmp_path, "save", "save") == ("save_critic", "save_critic")
    assert critic_of(tmp_path, "save", "new") == ("save_critic", "new_critic")
    assert critic_of(tmp_path, "save", "new", finetune=True) == ("save", "new_critic")
    own = dict(critic_load="value_model", critic_save=f"{tmp_path}/save_critic")
    assert critic_of(tmp_path, "save", "save", **own) == ("save_critic", "save_critic")
    assert critic_of(tmp_path, "save", "new", **own) == ("value_model", "save_critic")
    shutil.rmtree(path_of(tmp_path / "save_critic", 1))
    track(f"{tmp_path}/save", 1)  # The critic began with this checkpoint of the actor.
    assert critic_of(tmp_path, "save", "save") == ("save", "save_critic")
