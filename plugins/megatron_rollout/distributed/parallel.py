"""Process groups of one cell: its own `torch.distributed` world and megatron-core's groups inside it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.device import collective_backend, on_gpu
from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.patches.gloo import gloo_listens_on
from megatron_rollout.types import OtherRankFailed


def init_world(store: dist.Store, *, rank: int, world_size: int, timeout_s: float = 600.0) -> None:
    """Join the world of this cell. Every collective of it fails after `timeout_s` seconds."""
    gloo_listens_on("")
    dist.init_process_group(
        collective_backend(),
        store=store,
        rank=rank,
        world_size=world_size,
        timeout=timedelta(seconds=timeout_s),
    )


def serve_store(host: str, timeout_s: float = 600.0, port: int = 0) -> tuple[dist.TCPStore, int]:
    """A TCP store served by this process on `host` only, and its port. port: one that is held, 0: any.

    torch's own server would listen on all interfaces; it gets a socket that is bound already instead.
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


@contextlib.contextmanager
def together(*groups: dist.ProcessGroup) -> Iterator[None]:
    """What a rank raises inside is raised at the end on all ranks of `groups`, so that nobody waits for it: its own error
    there, OtherRankFailed with the cause elsewhere. Collective; CPU tensors must work on the groups."""
    error: Exception | None = None
    try:
        yield
    except Exception as caught:  # raised below: the other ranks have to hear of it first
        error = caught
    cause = None if error is None else f"{type(error).__name__}: {error}"
    for group in groups:
        causes: list[str | None] = [None] * group.size()
        dist.all_gather_object(causes, cause, group=group)
        cause = next((c for c in causes if c is not None), None)
    if error is not None:
        raise error
    if cause is not None:
        raise OtherRankFailed(f"another rank of the cell failed: {cause}")


def init_megatron(*, tp: int = 1, pp: int = 1, cp: int = 1, seed: int = 1, timeout_s: float = 600.0) -> None:
    """megatron-core's groups over the world of this cell (data parallelism takes what TP·PP·CP leaves), and its RNG.

    Raises ValueError if TP·PP·CP does not divide the world.
    """
    from megatron.core import parallel_state
    from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed

    world = dist.get_world_size()
    if world % (tp * pp * cp):
        raise ValueError(f"a world of {world} ranks is not divisible by TP {tp} x PP {pp} x CP {cp} = {tp * pp * cp}")
    parallel_state.initialize_model_parallel(
        tensor_model_parallel_size=tp,
        pipeline_model_parallel_size=pp,
        context_parallel_size=cp,
        distributed_timeout_minutes=max(1, round(timeout_s / 60)),
    )
    # generation may be the first to need it, in inference mode, and training could not write to it then
    buffer: Any = parallel_state.get_global_memory_buffer()
    buffer.get_tensor = functools.partial(buffer.get_tensor, mem_alloc_context=lambda: torch.inference_mode(False))
    torch.manual_seed(seed)
    model_parallel_cuda_manual_seed(seed, use_cudagraphable_rng=on_gpu())


def second_layout(*, tp: int, pp: int) -> Any:
    """Process groups of another layout over this world, beside megatron-core's global ones: consecutive blocks of TP·PP
    ranks, each a cell of its own. Collective over the world.

    Returns this rank's `ProcessGroupCollection`; `mp` holds all ranks of its cell.
    """
    from megatron.core.inference.shards import build_inference_pg_collection

    size = tp * pp
    cells = [
        build_inference_pg_collection(size, tp, pp, cp_size=1, ep_size=1, expt_tp_size=tp, rank_offset=first)
        for first in range(0, dist.get_world_size(), size)
    ]
    return cells[dist.get_rank() // size]
