"""A trainer survives a live server that never joins the first broadcast of their group, and updates the other servers.

torch creates the NCCL communicator inside that broadcast, where no abort reaches it.
"""

import contextlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from cells_processes import init_world_with_monitor
from gpu_ranks import GPUS, rank_pool
from sizes import SIMULATED

from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed
from megatron_rollout.distributed.parallel import serve_store
from megatron_rollout.patches import wrapper_of
from megatron_rollout.runtime.device import device, synchronize
from trainer_hooks.frameworks.slime.rank import engine_guard

pytestmark = [pytest.mark.gpus(3), pytest.mark.timeout(400)]

#: The timeouts of the broadcast that fails, and of the one that must succeed.
SHORT_S = 5.0
LONG_S = 60.0
SHAPE = (1 << 18,)
_process = {}


def _start(rank, world):
    """Create the process's own NCCL world, which must be its first NCCL group."""
    dist.destroy_process_group()
    init_world_with_monitor(480)


def _guard_broadcasts(rank, world):
    _process["updater"] = updater = SimpleNamespace(_group_name="weights", _model_update_groups=None)
    _process["guard"] = guard = engine_guard.EngineGuard(updater)
    wrapper_of(dist, "broadcast")(guard.post_broadcast)
    if SIMULATED or not GPUS:  # Unlike NCCL, gloo could be aborted while it connects.
        engine_guard.abort_group = lambda group: None


def _serve_store(rank, world):
    _process["store"], port = serve_store("127.0.0.1")
    return port


def _join(rank, world, port, group_rank, group_size):
    """Join the store and create the group. As in slime and Miles, each new group has the name of the previous one."""
    where = dict(host="127.0.0.1", port=port, rank=group_rank, world_size=group_size)
    _process["link"] = CrossWorldGroup(name="weights", backend="nccl" if GPUS else "gloo", **where)
    _process["link"].join()


def _send(rank, world, timeout_s):
    """Broadcast a bucket as the frameworks do, and return the type of the guard's error."""
    guard = _process["guard"]
    _process["updater"]._model_update_groups = group = _process["link"]._group
    bucket = [torch.full(SHAPE, value, device=device()) for value in (7.0, 8.0)]

    def broadcast_bucket():
        for handle in [dist.broadcast(tensor, 0, group=group, async_op=True) for tensor in bucket]:
            handle.wait()

    guard.error, guard._timeout_s = None, timeout_s
    guard.broadcast(broadcast_bucket)
    if guard.error is not None:
        guard.disconnect()
    synchronize()  # The abandoned broadcast must not block the GPU.
    return guard.error and type(guard.error).__name__


def _receive(rank, world, timeout_s):
    link = _process["link"]
    bucket = [torch.zeros(SHAPE, device=device()) for _ in range(2)]
    link.within(timeout_s)
    try:
        link.wait([link.post_broadcast(tensor) for tensor in bucket])
        link.settle()
    except TransferFailed as error:
        link.close()
        return type(error).__name__
    return [tensor.mean().item() for tensor in bucket]


def _use_own_world(rank, world):
    """Run a collective in the trainer's own world, as its next step would."""
    dist.all_reduce(gradient := torch.ones(4, device=device()))
    return gradient.sum().item()


def _seconds_at_normal_priority():
    """Return the CPU time of each thread of this process that does not have the lowest priority."""
    seconds = {}
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            user, system = (task / "stat").read_text().rpartition(")")[2].split()[11:13]
            if os.getpriority(os.PRIO_PROCESS, int(task.name)) < 19:
                seconds[task.name] = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    return seconds


def _busy_cores(rank, world):
    """Return how many cores this idle process takes from others."""
    before = _seconds_at_normal_priority()
    time.sleep(2)
    return sum(seconds - before.get(thread, 0) for thread, seconds in _seconds_at_normal_priority().items()) / 2


def at_once(*calls):
    """Run (pool, function, arguments...) in parallel, and return the results."""
    with ThreadPoolExecutor(len(calls)) as threads:
        return list(threads.map(lambda call: call[0].run(*call[1:], timeout=LONG_S + 30)[0], calls))


def form_group(trainer, *servers):
    (port,) = trainer.run(_serve_store)
    members = trainer, *servers
    at_once(*((pool, _join, port, rank, len(members)) for rank, pool in enumerate(members)))


@pytest.mark.parametrize("shares_group", [False, True], ids=["alone", "with a healthy server"])
def test_the_trainer_survives_a_server_that_never_joins_the_first_broadcast(shares_group):
    with (
        rank_pool(1, backend="cpu:gloo", first=int(SIMULATED)) as trainer,
        rank_pool(1, backend="cpu:gloo", first=int(SIMULATED) + 1) as healthy,
        rank_pool(1, backend="cpu:gloo", first=int(SIMULATED) + 2) as absent,
    ):
        at_once((trainer, _start), (healthy, _start), (absent, _start))
        trainer.run(_guard_broadcasts)
        if shares_group:
            form_group(trainer, healthy, absent)
            outcomes = at_once((trainer, _send, SHORT_S), (healthy, _receive, 2 * SHORT_S))
            assert outcomes == ["TimeoutError", "TransferTimeout"]
        else:
            form_group(trainer, absent)
            assert at_once((trainer, _send, SHORT_S)) == ["TimeoutError"]
        assert at_once((trainer, _use_own_world)) == [4.0]
        # NCCL keeps polling for the absent server, which takes a whole core.
        assert max(at_once((trainer, _busy_cores), (healthy, _busy_cores))) < 0.5
        os.kill(absent.pids[0], signal.SIGKILL)  # The driver drops this server, and repeats the update without it.
        form_group(trainer, healthy)
        assert at_once((trainer, _send, LONG_S), (healthy, _receive, LONG_S)) == [None, [7.0, 8.0]]
        assert at_once((trainer, _use_own_world)) == [4.0]
