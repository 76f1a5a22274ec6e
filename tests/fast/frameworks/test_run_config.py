"""What the plugin decides about checkpoints reaches the installed Megatron.

Up to 0.20, Megatron reads `args` and one tracker file. 0.21 reads a run config, which a rank builds from its `args` at its
start, and prefers a second tracker file.
"""

from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from fake_framework import SLIME, faked, table
from megatron.training import async_utils, checkpointing, global_vars
from megatron.training.argument_utils import _default_config_from_args
from megatron.training.config import CheckpointConfig
from megatron.training.state import TrainState
from megatron_retention import finish_save

from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.loading import load_chosen_checkpoint
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.rank.saving import options_off
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Target
from trainer_hooks.runs.folders import TRACKER


def options_with(**changes):
    return Namespace(**vars(CheckpointConfig()) | changes)


@pytest.fixture
def start_rank(monkeypatch):
    """Give Megatron its options, as a framework's `init` does, and return the run config's section on checkpoints."""

    def start_rank(args):
        section = _default_config_from_args(CheckpointConfig, Namespace(**vars(args) | {"async_save": False}))
        section.async_save = args.async_save  # Its validation would import the background writer, which needs a GPU.
        monkeypatch.setattr(global_vars, "_GLOBAL_ARGS", args)
        monkeypatch.setattr(global_vars, "_GLOBAL_RUN_CONFIG", SimpleNamespace(checkpoint=section))
        return section

    return start_rank


@pytest.fixture
def saved(tmp_path):
    """A directory with the checkpoints 1 and 2, and both tracker files as Megatron leaves them."""
    for rollout in (1, 2):
        (folder := path_of(tmp_path, rollout) / "mp_rank_00").mkdir(parents=True)
        torch.save({"rollout": rollout}, folder / "model_optim_rng.pt")
    torch.save(TrainState(iteration=2).state_dict(), tmp_path / "latest_train_state.pt")
    (tmp_path / TRACKER).write_text("2")
    return str(tmp_path)


def loaded_rollout(directory):
    return checkpointing._load_base_checkpoint(directory, global_vars.get_args(), rank0=True)[0]["rollout"]


@pytest.fixture
def patch_loads(monkeypatch):
    for name in {"read_metadata", "_resolve_load_iteration"} & vars(checkpointing).keys():
        monkeypatch.setattr(checkpointing, name, getattr(checkpointing, name))  # This undoes the patches afterward.
    use_adapter(faked(SLIME, targets=table(get_args=Target(global_vars.__name__, "get_args"))))
    load_chosen_checkpoint()


@pytest.mark.parametrize(("in_cell", "kept"), [(False, [2]), (True, [1, 2])])
def test_megatron_deletes_no_checkpoint_in_a_cell(tmp_path, start_rank, in_cell, kept):
    args = options_with(save=str(tmp_path), save_interval=1, save_retain_interval=4)
    vars(args).update(distributed_backend="gloo", data_parallel_size=2, num_trainer_cells=2, actor_num_gpus_per_node=2)
    cells = SimpleNamespace(args=args, timeouts=None, size=1)
    section = start_rank(FrameworkCells._options_of_cell(cells, 0, False) if in_cell else args)
    for rollout in (1, 2):
        path_of(tmp_path, rollout).mkdir()
        finish_save(section.save, rollout, section.save_retain_interval)
    assert sorted(tmp_path.glob("iter_*")) == [path_of(tmp_path, rollout) for rollout in kept]


def test_a_save_that_must_be_synchronous_is_so_for_megatron(start_rank, monkeypatch):
    uses_of_writer = []
    queue = SimpleNamespace(maybe_finalize_async_calls=lambda *_, **__: uses_of_writer.append(True))
    monkeypatch.setattr(async_utils, "_async_calls_queue", queue)
    start_rank(args := options_with(async_save=True))
    with options_off(args, ["async_save", "save_hf"]):
        async_utils.maybe_finalize_async_save()
    assert uses_of_writer == []
    async_utils.maybe_finalize_async_save()
    assert uses_of_writer == [True] and args.async_save


@pytest.mark.parametrize(("chosen", "step", "loaded"), [(None, None, 2), (1, None, 1), (None, 1, 1)])
def test_a_rank_loads_the_checkpoint_that_the_resume_has_chosen(saved, start_rank, patch_loads, chosen, step, loaded):
    start_rank(args := options_with(load=saved, ckpt_step=step))
    Settings(args).resumes_from = chosen and (saved, chosen)
    assert loaded_rollout(saved) == loaded


def test_a_rank_ignores_a_second_tracker_file_that_a_kill_has_truncated(saved, start_rank, patch_loads, tmp_path):
    (tmp_path / "latest_train_state.pt").write_bytes(b"")
    start_rank(options_with(load=saved))
    assert loaded_rollout(saved) == 2


def test_megatron_alone_continues_from_a_rollback(saved, start_rank):
    start_rank(options_with(load=saved))
    assert loaded_rollout(saved) == 2
    track(saved, 1)
    assert loaded_rollout(saved) == 1
