"""Process groups of one cell: its own `torch.distributed` world and megatron-core's groups inside it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.distributed.cross_world import survive_peer_failures
from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.distributed.process_groups import bind_groups_to_own_gpu, gloo_listens_on
from megatron_rollout.patches import patch
from megatron_rollout.patches.storage_pickles import repair_storage_pickles
from megatron_rollout.runtime.device import collective_backend, on_gpu
from megatron_rollout.types import OtherRankFailed


def engine_groups(groups: Any, attention_dp: int) -> tuple[dist.ProcessGroup, ...]:
    """Return the model's process groups (TP, PP and, with attention DP, DP) that together span its server's ranks."""
    return (groups.tp, groups.pp, groups.dp) if attention_dp > 1 else (groups.tp, groups.pp)


def init_world(store: dist.Store, *, rank: int, world_size: int, timeout_s: float = 600.0) -> None:
    """Join this cell's default process group, whose collectives time out after `timeout_s`."""
    survive_peer_failures()
    bind_groups_to_own_gpu()
    gloo_listens_on("")
    dist.init_process_group(
        collective_backend(),
        store=store,
        rank=rank,
        world_size=world_size,
        timeout=timedelta(seconds=timeout_s),
    )


def serve_store(host: str, timeout_s: float = 600.0, port: int = 0) -> tuple[dist.TCPStore, int]:
    """Start a TCP store that listens only on `host`, and return it with its port.

    torch would listen on all interfaces, so it is given a bound socket. `port` is a reserved port, or 0 for any.
    """
    listener = bind_socket(host, port, reserved=port != 0)
    listener.listen(1024)
    port = listener.getsockname()[1]
    store = dist.TCPStore(
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(seconds=timeout_s),
        master_listen_fd=listener.detach(),
        use_libuv=True,
    )
    return store, port


def from_all_ranks[T](value: T, group: dist.ProcessGroup) -> list[T]:
    """Return the `value` of each rank. Collective over `group`."""
    everyone = [value] * group.size()
    if len(everyone) > 1:
        dist.all_gather_object(everyone, value, group=group)
    return everyone


@contextlib.contextmanager
def together(*groups: dist.ProcessGroup) -> Iterator[None]:
    """Propagate an exception in the block to all ranks of `groups`, so that none waits for the failed rank.

    The failed rank raises its own error, and the others raise OtherRankFailed. The groups must support CPU tensors.
    """
    error: Exception | None = None
    try:
        yield
    except Exception as caught:  # Raised below, after the other ranks have been told.
        error = caught
    cause = None if error is None else f"{type(error).__name__}: {error}"
    for group in groups:
        cause = next((reported for reported in from_all_ranks(cause, group) if reported is not None), None)
    if error is not None:
        raise error
    if cause is not None:
        raise OtherRankFailed(f"another rank of the cell failed: {cause}")


def init_megatron(*, tp: int = 1, pp: int = 1, cp: int = 1, seed: int = 1, timeout_s: float = 600.0) -> None:
    """Initialize megatron-core's process groups and RNG. The ranks left over by TP, PP and CP are data parallel.

    Raises:
        ValueError: TP x PP x CP does not divide the world size.
    """
    from megatron.core import parallel_state
    from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed

    world = dist.get_world_size()
    if world % (tp * pp * cp):
        raise ValueError(f"a world of {world} ranks is not divisible by TP {tp} x PP {pp} x CP {cp} = {tp * pp * cp}")
    repair_storage_pickles()
    parallel_state.initialize_model_parallel(
        tensor_model_parallel_size=tp,
        pipeline_model_parallel_size=pp,
        context_parallel_size=cp,
        distributed_timeout_minutes=max(1, round(timeout_s / 60)),
    )
    # If generation allocated this buffer in inference mode, training could not write to it.
    buffer: Any = parallel_state.get_global_memory_buffer()
    get_tensor = functools.partial(buffer.get_tensor, mem_alloc_context=lambda: torch.inference_mode(False))
    reason = "Allocate megatron-core's global buffer outside inference mode, so that training can write to it."
    patch(buffer, "get_tensor", get_tensor, reason=reason, params=("mem_alloc_context",))
    torch.manual_seed(seed)
    model_parallel_cuda_manual_seed(seed, use_cudagraphable_rng=on_gpu())


def second_layout(*, tp: int, pp: int) -> Any:
    """Create process groups for rollout cells of TP x PP consecutive ranks. All ranks must call this.

    megatron-core's global groups, which training uses, are not changed.

    Returns:
        This rank's `ProcessGroupCollection`, whose `mp` group spans its rollout cell.
    """
    from megatron.core.inference.shards import build_inference_pg_collection

    size = tp * pp
    cells = [
        build_inference_pg_collection(size, tp, pp, cp_size=1, ep_size=1, expt_tp_size=tp, rank_offset=first)
        for first in range(0, dist.get_world_size(), size)
    ]
    return cells[dist.get_rank() // size]
