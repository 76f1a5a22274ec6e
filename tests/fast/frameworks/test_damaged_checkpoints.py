"""A launch refuses a checkpoint whose files are cut short or missing, and leaves an outage to the restarts."""

import builtins
import errno
import json
import os
import pickle
from argparse import Namespace
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from saving_runs import Script, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints import adapters, resume
from trainer_hooks.frameworks.checkpoints.damage import damage_of_checkpoint
from trainer_hooks.frameworks.checkpoints.directories import open_samples_file, path_of, position_file

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

SHARD = "iter_0000003/__0_0.distcp"
OF_CHECKPOINT = [SHARD, "iter_0000003/.metadata", "iter_0000003/common.pt"]
MARK = "iter_0000003/metadata.json"
OF_POSITION = ["rollout/global_dataset_state_dict_3.pt", "rollout/open_samples_3.pickle"]


def write_shards(checkpoint, **tensors):
    """Let torch write the shards and their index, with a file for each tensor."""
    writer = dcp.FileSystemWriter(checkpoint, single_file_per_rank=False, sync_files=False)
    dcp.save(tensors or {"weight": torch.ones(500)}, storage_writer=writer, no_dist=True)
    (checkpoint / "metadata.json").write_text(json.dumps({"sharded_backend": "torch_dist"}))


def saved_run(root, **options):
    """Return a run that has saved after rollouts 1 and 3. The files of the second checkpoint have their real formats."""
    script = Script(root, **options)
    script.run_in_cells(4)
    for role in script.trainers.values():
        write_shards(path_of(role.args.save, 3))
    torch.save({"sample_offset": 4}, position_file(f"{root}/save", 3))
    open_samples_file(f"{root}/save", 3).write_bytes(pickle.dumps({"places": {}}, 5))
    return script


def cut(path, share=0.5):
    """Shorten a file as a copy does that keeps the times."""
    status = path.stat()
    os.truncate(path, int(status.st_size * share))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def files_in(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("share", [0, 0.5, 0.999])
@pytest.mark.parametrize("name", [*OF_CHECKPOINT, *OF_POSITION])
def test_a_resume_names_the_cut_file_changes_nothing_and_goes_on_once_it_is_restored(tmp_path, name, share):
    script, file = saved_run(tmp_path), tmp_path / "save" / name
    whole = file.read_bytes()
    cut(file, share)
    before = files_in(tmp_path)
    with pytest.raises(ConfigError, match=f"checkpoint of rollout 3 cannot be loaded: {file} (is cut|has only)"):
        resume.prepare_resume(script.parse())
    assert files_in(tmp_path) == before
    file.write_bytes(whole)
    assert resume.prepare_resume(script.parse())


@pytest.mark.parametrize("name", OF_CHECKPOINT)
def test_a_resume_names_a_purged_file(tmp_path, name):
    script = saved_run(tmp_path)
    (file := tmp_path / "save" / name).unlink()
    with pytest.raises(ConfigError, match=f"{file} is missing"):
        resume.prepare_resume(script.parse())


@pytest.mark.parametrize(("damage", "name"), [(cut, SHARD), (os.unlink, MARK), (cut, OF_POSITION[0])])
def test_a_new_run_can_begin_before_the_damage(tmp_path, damage, name):
    script = saved_run(tmp_path)
    damage(tmp_path / "save" / name)
    with pytest.raises(ConfigError, match="(iter_0000003|_dict_3.pt).* (new run|To continue from a checkpoint)"):
        script.run_in_cells(1)
    script.options |= dict(output_dir=f"{tmp_path}/new", save=f"{tmp_path}/new/save")
    script.run_in_cells(2, "--ckpt-step 1")
    assert script.trainers["actor"].weights[:4] == weights_in(tmp_path / "save", 1)


def test_a_run_with_a_run_dir_is_not_told_to_pass_another_save(tmp_path):
    """The option would drop it, and the new run's --ckpt-step would roll this one back."""
    args = saved_run(tmp_path).parse()
    args.run_dir = args.output_dir
    cut(tmp_path / "save" / SHARD)
    with pytest.raises(ConfigError, match=f"pass --from {tmp_path}/save.:N. with a new --run-dir") as refusal:
        resume.prepare_resume(args)
    assert "--save" not in str(refusal.value) and "--output-dir" not in str(refusal.value)


def test_the_critics_checkpoint_is_checked_too(tmp_path):
    script = saved_run(tmp_path, use_critic=True)
    cut(file := tmp_path / "save_critic" / SHARD)
    with pytest.raises(ConfigError, match=f"{file} has only"):
        resume.prepare_resume(script.parse())


@pytest.mark.parametrize("name", [SHARD, MARK, OF_POSITION[0]])
def test_a_launch_without_cells_is_checked_too(tmp_path, name):
    script = saved_run(tmp_path)
    script.options["save"] = f"{tmp_path}/next"
    resume.prepare_without_cells(script.parse())
    cut(file := tmp_path / "save" / name)
    with pytest.raises(ConfigError, match=f"{file} (is cut|has only)") as refusal:
        resume.prepare_without_cells(script.parse())
    assert "beyond repair" not in str(refusal.value)


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES, errno.ENOENT])
@pytest.mark.parametrize("function", [(os, "listdir"), (builtins, "open")], ids=["folder", "files"])
def test_storage_that_cannot_be_read_is_no_damage(tmp_path, monkeypatch, function, number):
    script, original = saved_run(tmp_path), getattr(*function)

    def failing(path, *more, **options):
        if str(path).startswith(f"{tmp_path}/save/"):
            raise OSError(number, os.strerror(number))
        return original(path, *more, **options)

    monkeypatch.setattr(*function, failing)
    assert resume.prepare_resume(script.parse())


def test_a_link_into_storage_that_is_not_mounted_is_no_damage(tmp_path):
    write_shards(checkpoint := path_of(tmp_path, 0))
    torch.save({}, checkpoint / "common.pt")
    (checkpoint / "__0_0.distcp").unlink()
    (checkpoint / "__0_0.distcp").symlink_to(tmp_path / "unmounted")
    assert damage_of_checkpoint(tmp_path, 0, with_optimizer=True) == []


def test_only_a_launch_that_loads_the_optimizer_needs_its_shards(tmp_path):
    write_shards(checkpoint := path_of(tmp_path, 0), common_state=torch.ones(1), optimizer={"moment": torch.ones(500)})
    (file := max(checkpoint.glob("*.distcp"), key=os.path.getsize)).unlink()
    assert damage_of_checkpoint(tmp_path, 0, with_optimizer=True) == [f"{file} is missing"]
    assert damage_of_checkpoint(tmp_path, 0, with_optimizer=False) == []


@pytest.mark.parametrize(("damage", "finding"), [(cut, "is cut short"), (Path.unlink, "is missing")])
def test_each_ranks_state_of_an_adapter_is_checked(tmp_path, monkeypatch, damage, finding):
    checkpoint = path_of(tmp_path, 0)
    states = [adapters.state_file(checkpoint, rank) for rank in range(2)]
    for file in (*states, checkpoint / "adapter/adapter_megatron_rank0.pt"):
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(torch.ones(3), file)
    monkeypatch.setattr(adapters, "layout_of", lambda *_: {})
    adapters.write_manifest(checkpoint, Namespace(), ["first", "second"])
    assert damage_of_checkpoint(tmp_path, 0, with_optimizer=True) == []
    damage(states[1])
    assert damage_of_checkpoint(tmp_path, 0, with_optimizer=True) == [f"{states[1]} {finding}"]
