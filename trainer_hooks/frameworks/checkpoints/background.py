"""For asynchronous saves: keep training from changing tensors that the writer has not read yet, and detect its failure.

Megatron copies the GPU's tensors to pinned host memory, and hands them to another process together with the tensors that
were on the host already, such as the state of --optimizer-cpu-offload. A fork gives that process a snapshot of ordinary
memory, which costs nothing until training changes it. But both processes keep sharing pinned and shared memory, and a
persistent worker receives every host tensor by sharing it. From release 0.7, the writer of nvidia-resiliency-ext
copies the host tensors itself.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.metadata
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from packaging.version import Version
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.process import end_with_parent


def isolate_writer() -> None:
    """Patch Megatron in this rank so that training cannot corrupt a background save. Synchronous saves are unchanged."""

    @wrapper_of("megatron.core.dist_checkpointing", "save", params=("async_sharded_save",))
    def save_copies(
        original: Original, sharded_state_dict: dict[str, Any], *arguments: object, **options: object
    ) -> object:
        """Give a background writer copies of the host tensors that it would share with training."""
        if options.get("async_sharded_save") and not _writer_copies():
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
        if _writer_is_forked() and request.async_fn:
            request = request._replace(async_fn=functools.partial(_write_or_die, request.async_fn))
        original(request)


def finalize_write(*, blocking: bool) -> str:
    """Finalize a background write that has ended, or wait for it. Return why it has failed, or "". Collective."""
    from megatron.training.async_utils import maybe_finalize_async_save

    _close_a_dead_worker(blocking=blocking)
    try:
        maybe_finalize_async_save(blocking=blocking)
    except CheckpointException as error:  # All ranks get the error, but only rank 0 knows its causes.
        causes = [str(cause) for cause, _ in error.failures.values()] or ["another rank's writer has failed"]
        return "a writer process has died" if "results_queue" in causes[0] else causes[0]
    return ""


def _close_a_dead_worker(*, blocking: bool) -> None:
    """Close megatron-core's persistent worker if it has died, because Megatron would wait for its write forever.

    That write then counts as failed, and the next one starts a new worker. With `blocking`, wait for a write or the death.
    """
    queue = _queue()
    if (caller := getattr(queue, "_persistent_caller", None)) is None or caller.process is None:
        return
    if blocking and queue.get_num_unfinalized_calls():
        while caller.cur_item is None and caller._persistent_comp_q.empty() and caller.process.is_alive():
            caller.process.join(0.1)  # The driver's timeout for a save bounds this wait.
    if not caller.process.is_alive():
        caller.close(abort=True)


def _write_or_die(write: Callable[..., object], *arguments: object, **options: object) -> None:
    """Call `write` in the forked writer, which forks a process for each file. If one of those is killed, end them all.

    The writer would wait for a dead child forever, and its orphans would write into the files of the repeated save.
    """

    def end_if_killed(*_: object) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if os.WIFSIGNALED(ended[1]):
                    os._exit(1)

    os.register_at_fork(after_in_child=end_with_parent)
    signal.signal(signal.SIGCHLD, end_if_killed)
    write(*arguments, **options)


def shards_of(state: object, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the sharded tensors of a state dict, and their factories, with paths as in `named_tensors`."""
    if isinstance(state, Mapping | list | tuple):
        for key, value in state.items() if isinstance(state, Mapping) else enumerate(state):
            yield from shards_of(value, f"{path}/{key}")
    elif hasattr(state, "replica_id") and isinstance(getattr(state, "data", None), Tensor):
        yield path, state


def _queue() -> Any:
    """Return Megatron's queue of asynchronous saves."""
    return importlib.import_module("megatron.training.async_utils")._get_async_calls_queue()


def _writer_is_forked() -> bool:
    """Return whether each save forks its writer.

    --use-persistent-ckpt-worker does not tell, because older Megatron releases start that worker only in their own loop.
    """
    return not _queue().persistent


def _writer_copies() -> bool:
    """Return whether Megatron's background checkpoint writer makes its own copies of CPU tensors."""
    package = type(_queue()).__module__.partition(".")[0]
    return package == "nvidia_resiliency_ext" and Version(importlib.metadata.version(package)) >= Version("0.7")
