"""Test that gloo groups on a shared device are cheap when idle and fail independently."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from megatron_rollout.distributed import process_groups

LIMIT = timedelta(seconds=200)  # This is far longer than the test waits for a receive to fail.


def test_aborting_one_gloo_group_leaves_the_others_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timed-out wait ends only its own group, for all of its members.

    `cross_world` aborts refits this way. Both ranks are threads of this process.
    """
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    process_groups._gloo_devices.cache_clear()
    store = dist.HashStore()
    with ThreadPoolExecutor(4) as pool:

        def group(name: str) -> list[process_groups.SharedGloo]:
            own = dist.PrefixStore(name, store)
            return list(pool.map(lambda rank: process_groups.SharedGloo(own, rank, 2, LIMIT), range(2)))

        def summed(ranks: list[process_groups.SharedGloo]) -> list[float]:
            tensors = [torch.tensor([1.0]), torch.tensor([2.0])]
            list(pool.map(lambda rank, tensor: rank.allreduce([tensor]).wait(), ranks, tensors))
            return [float(tensor) for tensor in tensors]

        ended, other = group("ended"), group("other")
        assert summed(ended) == summed(other) == [3.0, 3.0]
        stuck = [pool.submit(ended[r].recv([torch.zeros(1)], 1 - r, 7).wait, LIMIT) for r in range(2)]
        with pytest.raises(RuntimeError):
            ended[0].recv([torch.zeros(1)], 1, 8).wait(timedelta(milliseconds=1))
        assert all(isinstance(waiting.exception(60), RuntimeError) for waiting in stuck)
        assert summed(other) == summed(group("new")) == [3.0, 3.0]
    process_groups._gloo_devices.cache_clear()
