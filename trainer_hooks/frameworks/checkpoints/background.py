"""Keep training from changing what the writer of an asynchronous save has yet to read.

Megatron copies the GPU's tensors to pinned host memory, and hands them to another process together with the tensors that
were on the host already, such as the state of --optimizer-cpu-offload. A fork gives that process a snapshot of ordinary
memory, which costs nothing until training changes it. But both processes keep sharing pinned and shared memory, and a
persistent worker receives every host tensor by sharing it.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

from megatron_rollout.patches import Original, wrapper_of


def isolate_writer() -> None:
    """Patch Megatron in a rank's process. Synchronous saves stay as they are."""

    @wrapper_of("megatron.core.dist_checkpointing", "save", params=("async_sharded_save",))
    def save_copies(
        original: Original, sharded_state_dict: dict[str, Any], *arguments: object, **options: object
    ) -> object:
        """Give a background writer copies of the host tensors that it would share with training."""
        if options.get("async_sharded_save"):
            forks = _writer_is_forked()
            for _, shard in shards_of(sharded_state_dict):
                data = shard.data
                if data.device.type == "cpu" and (not forks or data.is_pinned() or data.is_shared()):
                    shard.data = data.detach().clone()
        return original(sharded_state_dict, *arguments, **options)

    @wrapper_of("megatron.training.checkpointing", "schedule_async_save")
    def keep_staged(original: Original, request: Any) -> None:
        """Keep a forked writer's pinned buffers until its save is finalized, so that torch does not reuse them."""
        if _writer_is_forked() and (stage := request.preload_fn):
            staged = []

            def stage_and_keep() -> object:
                staged.append(stage())
                return staged[0]

            request.add_finalize_fn(staged.clear)
            request = request._replace(preload_fn=stage_and_keep)
        original(request)


def shards_of(state: object, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the sharded tensors of a state dict, and the factories of such, with paths as in `named_tensors`."""
    if isinstance(state, Mapping | list | tuple):
        for key, value in state.items() if isinstance(state, Mapping) else enumerate(state):
            yield from shards_of(value, f"{path}/{key}")
    elif hasattr(state, "replica_id") and isinstance(getattr(state, "data", None), Tensor):
        yield path, state


def _writer_is_forked() -> bool:
    """--use-persistent-ckpt-worker does not tell, because older releases start that worker only in their own loop."""
    module = importlib.import_module("megatron.training.async_utils")
    queue = getattr(module, "_get_async_calls_queue", lambda: module._async_calls_queue)()
    return not queue.persistent
