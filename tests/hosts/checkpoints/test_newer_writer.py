"""Asynchronous saves with the writer of megatron-core 0.20, which comes from nvidia-resiliency-ext."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.only("slime-main")


def save_and_train(directory):
    """Print the host memory that a save holds, in sizes of its tensors, and whether it has their values of that time."""
    import psutil
    import torch
    import torch.distributed as dist

    torch.cuda.synchronize = lambda *_: None
    torch.cuda.current_device = lambda: "cpu"
    from megatron.core import dist_checkpointing
    from megatron.training import async_utils
    from nvidia_resiliency_ext.checkpointing.async_ckpt.core import AsyncCallsQueue

    from trainer_hooks.frameworks.checkpoints.background import isolate_writer

    def sharded(tensors):
        from_offsets = dist_checkpointing.ShardedTensor.from_rank_offsets
        return {"optimizer": {f"t{number}": from_offsets(f"t{number}", one) for number, one in enumerate(tensors)}}

    dist.init_process_group("gloo", f"file://{directory}/store", rank=0, world_size=1)
    async_utils._async_calls_queue = AsyncCallsQueue(persistent=True)
    isolate_writer()
    os.mkdir(checkpoint := f"{directory}/checkpoint")
    live = [torch.ones(1 << 24) for _ in range(4)]
    before = psutil.Process().memory_info().rss
    request = dist_checkpointing.save(sharded(live), checkpoint, async_sharded_save=True)
    held = (psutil.Process().memory_info().rss - before) / sum(one.nbytes for one in live)
    for one in live:
        one.zero_()
    request.execute_sync()
    loaded = dist_checkpointing.load(sharded(live), checkpoint)["optimizer"].values()
    print(json.dumps({"held": held, "is_right": all(bool(one.eq(1).all()) for one in loaded)}))


def test_a_save_holds_one_copy_of_the_host_tensors_and_training_does_not_change_it(tmp_path):
    command = [sys.executable, __file__, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["is_right"] and 0.9 <= found["held"] <= 1.1, found


if __name__ == "__main__":
    save_and_train(sys.argv[1])
