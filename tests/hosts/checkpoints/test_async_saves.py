"""An asynchronous save holds the state of its rollout, although training goes on during the write.

Shared memory stands in for pinned memory, which a forked writer shares with its rank in the same way.
"""

import pytest
import torch
from cells import cells_of
from slow_writes import ASYNC, differing, reloaded, save_while_training, slow_writer, train

from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import background, directories
from trainer_hooks.runs import folders


def test_the_reloaded_optimizer_is_that_of_the_save(dense, tmp_path):
    assert differing(save_while_training(dense, tmp_path), reloaded(dense, tmp_path)) == []


@pytest.mark.only("slime")
def test_a_load_notices_the_checkpoint_of_a_writer_with_live_tensors(dense, tmp_path):
    save_while_training(dense, tmp_path, isolated=False)
    with pytest.raises(Exception, match="has loaded other moments or master weights"):
        reloaded(dense, tmp_path)


@pytest.mark.only("slime-v0.4.0")
def test_a_dead_persistent_worker_fails_one_write_and_is_replaced(dense, tmp_path):
    class Actor(slow_writer(tmp_path / "gate")):
        def kill_the_worker(self):
            worker = background._queue()._persistent_caller.process
            worker.kill()
            worker.join()

    options = "--save", str(tmp_path / "saved"), *ASYNC
    with cells_of(dense, tmp_path, *options, cells=1, actor=Actor) as (group,):
        for rollout in range(3):  # The first worker dies in a write, and the second after one.
            train(group, rollout)
            group.save_model(rollout)
            if rollout == 0:
                group._one("kill_the_worker")
                (tmp_path / "gate").touch()
            group.saver.complete_pending()
            if rollout == 1:
                group._one("kill_the_worker")
    events = read_events(tmp_path / "events.jsonl")
    assert [event["checkpoint"][-1] for event in events if event.kind == "checkpoint_failed"] == ["0"]
    assert folders.tracked(tmp_path / "saved") == 2 and not any(event.kind == "cell_dead" for event in events)


LAYOUTS = {
    "two-colocated-cells": (("--offload-train", "--colocate"), dict(cells=2)),
    "tensor-parallel": (("--tensor-model-parallel-size", "2"), dict(size=2)),
    "fully-reshardable": (("--dist-ckpt-optim-fully-reshardable",), dict(size=2)),
}


@pytest.mark.slow
@pytest.mark.only("slime")
@pytest.mark.parametrize("name", LAYOUTS)
def test_other_layouts_reload_and_verify_their_optimizer(dense, tmp_path, name):
    options, layout = LAYOUTS[name]
    at_save = save_while_training(dense, tmp_path, *options, **layout)
    assert differing(at_save, reloaded(dense, tmp_path, *options, **layout)) == []

    moment = max(tensor.max() for name, tensor in at_save[0].items() if "exp_avg" in name)
    for shard in directories.path_of(tmp_path / "saved", 0).glob("*.distcp"):
        shard.write_bytes(shard.read_bytes().replace(moment.numpy().tobytes(), (2 * moment).numpy().tobytes()))
    with pytest.raises(Exception, match="has loaded other moments or master weights"):
        reloaded(dense, tmp_path, *options, output="third", **layout)


@pytest.mark.only("slime")
def test_only_what_the_writer_would_share_is_copied(monkeypatch):
    from megatron.core import dist_checkpointing
    from megatron.core.dist_checkpointing.strategies.async_utils import AsyncCallsQueue
    from megatron.training import async_utils, checkpointing

    monkeypatch.setattr(async_utils, "_async_calls_queue", AsyncCallsQueue())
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
