"""A rank on another machine is killed and awaited by a task on its node."""

import os
import signal

import pytest
import ray

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.ray_utils import process_stat
from trainer_hooks.cells.supervision.remote_exits import RemoteExits


@pytest.mark.e2e
def test_a_frozen_rank_is_gone_after_the_wait_and_a_lost_node_is_not_awaited():
    class Rank:
        def pid(self):
            return os.getpid()

    start_ray(num_cpus=1, object_store_memory=100 << 20)
    try:
        actor = ray.remote(Rank).remote()
        pid = ray.get(actor.pid.remote(), timeout=120)
        os.kill(pid, signal.SIGSTOP)
        nodes = [ray.get_runtime_context().get_node_id(), ray.NodeID.from_random().hex()]
        exits = RemoteExits([("elsewhere", pid), ("lost", pid)], nodes)
        with pytest.raises(TimeoutError, match="have not exited yet"):
            exits.wait(0.0)
        exits.wait(120.0)
        assert process_stat(pid) is None
    finally:
        ray.shutdown()
