"""torch's one-shot all-reduce for the small messages of decode steps, where it is right and faster than NCCL.

Each rank reads the parts of all others from symmetric memory in one kernel, which saves NCCL's latency. Whether that
works and pays depends on the machine, so it is tried at the start. The engine does not use it, and it has never run
on GPUs.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import socket
from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from megatron.core.tensor_parallel import mappings
from torch import Tensor

from megatron_rollout.device import device, on_gpu
from megatron_rollout.distributed.parallel import from_all_ranks, together
from megatron_rollout.patches import patched

logger = logging.getLogger(__name__)

type _Reduce = Callable[[Tensor], Tensor]

#: The message sizes that are tried, in tokens.
_TOKENS = (1, 4, 16, 32, 64, 128, 256)
_CALLS, _REPLAYS = 20, 10


class OneShotAllReduce:
    """Compares the one-shot all-reduce with NCCL. Collective over `group`, whose ranks all reach the same decision.

    Attributes:
        limit: The most elements for which it is used, or 0 after a fallback to NCCL.
    """

    def __init__(self, group: dist.ProcessGroup, hidden_size: int, dtype: torch.dtype) -> None:
        self._group = group
        self._dtype = dtype
        self.limit = 0
        try:
            self._reduce = _connect(group, _TOKENS[-1] * hidden_size, dtype)
            self.limit = self._largest_faster(hidden_size) * hidden_size
            outcome = f"used for up to {self.limit // hidden_size} tokens" if self.limit else "not used: NCCL is faster"
        except RuntimeError as error:  # `together` has raised one on every rank.
            outcome = f"not used: {error}"
        if group.rank() == 0:
            logger.warning("The one-shot all-reduce is %s", outcome)

    def _nccl(self, x: Tensor) -> Tensor:
        dist.all_reduce(x, group=self._group)
        return x

    def _largest_faster(self, hidden_size: int) -> int:
        largest = 0
        for tokens in _TOKENS:
            generator = torch.Generator(device()).manual_seed(self._group.rank())
            x = torch.randn(tokens, 1, hidden_size, generator=generator, device=device()).to(self._dtype)
            self._check(x)
            times = torch.tensor([_milliseconds(reduce, x.zero_()) for reduce in (self._reduce, self._nccl)])
            dist.all_reduce(times, dist.ReduceOp.MAX, group=self._group)
            if times[0] >= times[1]:
                break
            largest = tokens
        return largest

    def _check(self, x: Tensor) -> None:
        with together(self._group):
            found = self._reduce(x).float()
        exact = self._nccl(x.to(torch.float32, copy=True))
        highest = found.clone()
        dist.all_reduce(highest, dist.ReduceOp.MAX, group=self._group)
        with together(self._group):
            if not (found - exact).norm() <= 2 * torch.finfo(self._dtype).eps * self._group.size() * exact.norm():
                raise RuntimeError(f"its sum of {len(x)} tokens differs from NCCL's")
            if not torch.equal(found, highest):  # The ranks would sample different tokens.
                raise RuntimeError(f"its sum of {len(x)} tokens differs between the ranks")

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Route the small all-reduces of the model's layers through it. CUDA graphs keep it beyond the block."""

        def reduce(input_: Tensor, group: dist.ProcessGroup) -> Tensor:
            if group is self._group and input_.dtype == self._dtype and input_.numel() <= self.limit:
                return self._reduce(input_.contiguous())
            return original(input_, group)

        reason = "Use the one-shot all-reduce for small messages, if its check has passed."
        with patched(mappings, "_reduce", reduce, reason=reason, params=("input_", "group")) as original:
            yield


def _connect(group: dist.ProcessGroup, elements: int, dtype: torch.dtype) -> _Reduce:
    """Return the all-reduce for tensors of up to `elements`. Raise RuntimeError on all ranks if there can be none."""
    if not on_gpu():
        raise RuntimeError("it needs GPUs")
    import torch.distributed._symmetric_memory as symmetric_memory

    gpu = str(torch.cuda.get_device_properties(device()).uuid)
    places = from_all_ranks((socket.gethostname(), gpu), group)
    if len({host for host, _ in places}) > 1 or len(set(places)) < len(places):
        raise RuntimeError("the tensor-parallel ranks need GPUs of their own on one node")
    with together(group):
        buffer = symmetric_memory.empty(elements, dtype=dtype, device=device())
    with together(group):
        symmetric_memory.rendezvous(buffer, group)
    return functools.partial(_one_shot, buffer, group.group_name)


def _one_shot(buffer: Tensor, group_name: str, x: Tensor) -> Tensor:
    return torch.ops.symm_mem.one_shot_all_reduce_copy(buffer[: x.numel()].view_as(x), x, "sum", group_name)


def _milliseconds(reduce: _Reduce, x: Tensor) -> float:
    """Time an all-reduce inside a CUDA graph, where the engine will run it."""
    reduce(x)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):  # NCCL's watchdog thread keeps polling.
        for _ in range(_CALLS):
            reduce(x)
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    graph.replay()  # This also brings the ranks in step.
    start.record()
    for _ in range(_REPLAYS):
        graph.replay()
    end.record()
    end.synchronize()
    return float(start.elapsed_time(end)) / (_CALLS * _REPLAYS)
