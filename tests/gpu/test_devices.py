"""A rank's groups, barriers and threads stay on its own GPU, although its number is not that GPU's index."""

import os

import pytest
import torch
import torch.distributed as dist
from gpu_ranks import rank_pool
from sizes import SIMULATED, sized

from megatron_rollout.distributed.cross_world import CrossWorldGroup, in_thread
from megatron_rollout.distributed.nccl import NcclCommunicator
from megatron_rollout.distributed.parallel import init_world
from megatron_rollout.runtime.device import FORMER_NCCL, NEW_NCCL, device, gpu_contexts


def _freed_cache(work):
    """Run `work`, and return whether it has emptied torch's cache."""
    if SIMULATED:
        from simulated_cuda.gpu import counts

        before = counts["emptied caches"]
        work()
        return counts["emptied caches"] > before
    torch.empty(1 << 30, dtype=torch.uint8, device=device())
    work()
    return torch.cuda.memory_reserved() < 1 << 30


def _communicate(rank, world, path, backend):
    del os.environ["LOCAL_RANK"]  # A server's ranks have none, so torch cannot take the GPU from it.
    if backend:
        from simulated_cuda.collectives import use_backend

        use_backend(backend)
    dist.barrier()
    dist.destroy_process_group()
    store = dist.FileStore(path, world)
    init_world(dist.PrefixStore("world", store), rank=rank, world_size=world, timeout_s=60)
    x = torch.ones(4, device=device())
    dist.all_reduce(x)

    frameworks = dist.new_group(backend="nccl")  # slime begins such a group with a barrier.
    dist.barrier(frameworks)
    dist.all_reduce(x, group=frameworks)
    dist.new_group([0])

    link = CrossWorldGroup(name="update", rank=world - 1 - rank, world_size=world, store=store, timeout_s=60)
    link.join()
    x += rank
    assert _freed_cache(lambda: link.wait([link.post_broadcast(x)]))
    link.settle()

    heal = NcclCommunicator(device())
    assert _freed_cache(lambda: in_thread(lambda: heal.connect(store, rank, world)).result(60))
    heal.all_reduce(x)
    assert in_thread(device).result(60) == device()
    return x.tolist(), gpu_contexts() == [device().index]


@pytest.mark.gpus(2)
@pytest.mark.parametrize("backend", sized([""], [FORMER_NCCL, NEW_NCCL]))
def test_every_kind_of_group_uses_the_own_gpu(backend, tmp_path):
    with rank_pool(2, last_gpus=True, backend="cpu:gloo") as pool:
        assert pool.run(_communicate, str(tmp_path / "store"), backend) == [([10] * 4, True)] * 2
