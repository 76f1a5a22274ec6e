"""An asynchronous save holds the state of its rollout, although training goes on during the write.

Shared memory stands in for pinned memory, which a forked writer shares with its rank in the same way.
"""

import pytest
import torch
from slow_writes import differing, reloaded, save_while_training

from trainer_hooks.frameworks.checkpoints import background, directories

SHARED = "optimizer", pytest.param("staging", marks=pytest.mark.slow)


@pytest.mark.parametrize("shares", SHARED)
def test_the_reloaded_optimizer_is_that_of_the_save(dense, tmp_path, shares):
    assert differing(save_while_training(dense, tmp_path, shares), reloaded(dense, tmp_path)) == []


@pytest.mark.parametrize("shares", SHARED)
def test_a_load_notices_the_checkpoint_of_a_writer_with_live_tensors(dense, tmp_path, shares):
    save_while_training(dense, tmp_path, shares, isolated=False)
    with pytest.raises(Exception, match="has loaded other moments or master weights"):
        reloaded(dense, tmp_path)


LAYOUTS = {
    "two-colocated-cells": (("--offload-train", "--colocate"), dict(cells=2)),
    "tensor-parallel": (("--tensor-model-parallel-size", "2"), dict(size=2)),
    "fully-reshardable": (("--dist-ckpt-optim-fully-reshardable",), dict(size=2)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_other_layouts_reload_and_verify_their_optimizer(dense, tmp_path, name):
    options, layout = LAYOUTS[name]
    at_save = save_while_training(dense, tmp_path, "optimizer", *options, **layout)
    assert differing(at_save, reloaded(dense, tmp_path, *options, **layout)) == []

    common = directories.path_of(tmp_path / "saved", 0) / "common.pt"
    state = torch.load(common, weights_only=False)
    record = state["args"].trainer_cell_record
    record["optimizer"] = {part: checksum + 1 for part, checksum in record["optimizer"].items()}
    torch.save(state, common)
    with pytest.raises(Exception, match="has loaded other moments or master weights"):
        reloaded(dense, tmp_path, *options, output="third", **layout)


def test_only_what_the_writer_would_share_is_copied(monkeypatch):
    from megatron.core import dist_checkpointing
    from megatron.training import async_utils, checkpointing

    monkeypatch.setattr(dist_checkpointing, "save", lambda state, async_sharded_save=False: None)
    monkeypatch.setattr(checkpointing, "schedule_async_save", checkpointing.schedule_async_save)
    background.isolate_writer()

    def copied(**options):
        tensors = {"private": torch.ones(2), "shared": torch.ones(2).share_memory_()}
        shards = {name: dist_checkpointing.ShardedTensor.from_rank_offsets(name, one) for name, one in tensors.items()}
        dist_checkpointing.save({"optimizer": [shards]}, **options)
        return [name for name, one in tensors.items() if shards[name].data.data_ptr() != one.data_ptr()]

    assert copied() == []
    assert copied(async_sharded_save=True) == ["shared"]
    monkeypatch.setattr(async_utils._async_calls_queue, "persistent", True)
    assert copied(async_sharded_save=True) == ["private", "shared"]
