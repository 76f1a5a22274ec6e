"""A rollout server survives a trainer that fails in a weight broadcast over NCCL, and accepts the next trainer."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from cells_processes import init_world_with_monitor
from gpu_ranks import GPUS, rank_pool

from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed
from megatron_rollout.distributed.parallel import serve_store
from megatron_rollout.runtime.device import device

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(300), pytest.mark.real_gpu("a CUDA library", "NCCL's abort")]

MONITOR_S = 6
_process = {}


def _serve_store(rank, world):
    _process["store"], port = serve_store("127.0.0.1")
    return port


def _start_server(rank, world):
    dist.destroy_process_group()
    init_world_with_monitor(MONITOR_S)


def _join(rank, world, port):
    place = dict(rank=0 if "store" in _process else 1, world_size=2, backend="nccl" if GPUS else "gloo")
    _process["link"] = CrossWorldGroup(name="weights", host="127.0.0.1", port=port, **place)
    _process["link"].join()


def _broadcast(rank, world, within_s=None):
    link = _process["link"]
    weights = torch.full((1 << 18,), 7.0 * (link.rank == 0), device=device())
    link.within(within_s)
    try:
        link.wait([link.post_broadcast(weights)])
        link.settle()
    except TransferFailed as error:
        link.close()
        return type(error).__name__
    return weights.mean().item()


def both(pools, function, *arguments):
    with ThreadPoolExecutor() as threads:
        return list(threads.map(lambda pool: pool.run(function, *arguments, timeout=60)[0], pools))


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "stop"])
@pytest.mark.parametrize("connected", [False, True], ids=["first", "later"])
def test_a_server_survives_its_trainer(how, connected):
    # The server's own world must be its first NCCL group, so the pools start without NCCL.
    with (
        rank_pool(1, backend="cpu:gloo") as trainer,
        rank_pool(1, backend="cpu:gloo") as successor,
        rank_pool(1, backend="cpu:gloo", last_gpus=True) as server,
    ):
        server.run(_start_server)
        both([trainer, server], _join, *trainer.run(_serve_store))
        if connected:
            assert both([trainer, server], _broadcast) == [7.0, 7.0]
        os.kill(trainer.pids[0], how)
        # A death is noticed long before the deadline. A stopped trainer is noticed only by the deadline.
        within_s, expected = (120, "TransferFailed") if how == signal.SIGKILL else (3, "TransferTimeout")
        assert server.run(_broadcast, within_s, timeout=20) == [expected]
        both([successor, server], _join, *successor.run(_serve_store))
        time.sleep(2 * MONITOR_S + 2)
        assert both([successor, server], _broadcast) == [7.0, 7.0]
