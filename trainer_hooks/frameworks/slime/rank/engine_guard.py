"""The rank side of weight updates from slime's train actor to rollout engines that may fail.

In slime, a failing engine raises on the one rank that talks to it, and the other ranks then hang in a collective.
Here that rank records the error, stops sending and completes the update with its peers. The driver then repeats the update.
"""

from __future__ import annotations

import threading
import time
from argparse import Namespace
from collections.abc import Sequence
from concurrent.futures import wait
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol

import ray
import torch
import torch.distributed as dist
from ray.actor import ActorHandle

from megatron_rollout.distributed.cross_world import abort_group, in_thread, outlives_peers, start_abandonable
from megatron_rollout.patches import Original, patch, wrapper_of
from megatron_rollout.runtime.device import release_cached_memory
from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: Seconds within which a rank that waits for engines notices that its update was ended.
_POLL_S = 1.0
#: Collects the engines' pending replies during a rendezvous or a broadcast. slime reads them only afterwards.
_engine_replies: ContextVar[list[ray.ObjectRef]] = ContextVar("engine_replies")


class _WeightUpdater(Protocol):
    """The framework's object that sends a rank's weights. It has the last three attributes only with --colocate."""

    weight_version: int
    _group_name: str
    _model_update_groups: dist.ProcessGroup | None
    _ipc_gather_group: object
    use_distribute: bool
    distributed_rollout_engines: Sequence[ActorHandle]


class EngineLost(RuntimeError):
    """A rollout engine failed during a weight update. The trainer cell is intact."""


class EngineProxy:
    """Wraps an engine's actor handle for a weight updater. With `handle` None, it is a placeholder for a dead engine.

    It drops `continue_generation`, which the driver sends once it knows that the update is complete.
    """

    def __init__(self, handle: ActorHandle | None) -> None:
        self.handle = handle

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if self.handle is None or name == "continue_generation":
            return SimpleNamespace(remote=lambda *_, **__: ray.put(None))
        method = getattr(self.handle, name)
        if (replies := _engine_replies.get(None)) is None:
            return method

        def remote(*args: object, **kwargs: object) -> ray.ObjectRef:
            replies.append(method.remote(*args, **kwargs))
            return replies[-1]

        return SimpleNamespace(remote=remote)


class EngineHandles:
    """A stub of the rollout manager for the framework's `update_weights`, which reports only one cell's engines."""

    def __init__(self, found: tuple[object, ...]) -> None:
        self._found = found

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        answer = self._found if name == "get_updatable_engines_and_lock" else None
        return SimpleNamespace(remote=lambda: ray.put(answer))


class CellLock:
    """Serializes the broadcasts of one cell's pipeline stages, with the interface of slime's lock actor.

    It is a key in the cell's own rendezvous store, so it needs no process and cannot outlive a dead holder.
    """

    _KEY = "rollout-engine-lock"

    def __init__(self) -> None:
        self.acquire = SimpleNamespace(remote=lambda: ray.put(self.try_lock()))
        self.release = SimpleNamespace(remote=lambda: ray.put(self.unlock()))

    def try_lock(self) -> bool:
        """Take the lock if it is free, and return whether this rank holds it."""
        holder = str(dist.get_rank())
        return dist.distributed_c10d._get_default_store().compare_set(self._KEY, "", holder).decode() == holder

    def unlock(self) -> bool:
        """Release the lock unless another rank holds it, and return whether it is free. Any instance can release it."""
        return self.try_lock() and dist.distributed_c10d._get_default_store().delete_key(self._KEY)


class EngineGuard:
    """Defers engine failures in a framework's weight updater until the end of the update.

    Args:
        timeout_s: How long an engine may take for one call. The rank's peers must be able to wait longer.

    Attributes:
        error: The first failure of the current update.
        lock: Takes the place of the framework's lock, which would serialize the cells and outlive a dead holder.
    """

    def __init__(self, updater: _WeightUpdater, timeout_s: float = 480.0) -> None:
        self._updater = updater
        self._timeout_s = timeout_s
        self.error: Exception | None = None
        self.lock = CellLock()
        self._may_create_communicator = False

    def install(self) -> None:
        """Patch the modules of slime's two updaters."""
        guarded = SimpleNamespace(**vars(ray) | {"get": self.get})
        for updater_module in (SlimeTargets.broadcast_weights.owner, SlimeTargets.send_to_colocated_engine.owner):
            patch(updater_module, "ray", guarded, reason="A dead engine must not raise on one rank of a cell.")
        for target in (SlimeTargets.connect_engines, SlimeTargets.connect_remote_engines):
            target.wrapper()(self._connect)
        for target in (SlimeTargets.broadcast_weights, SlimeTargets.broadcast_to_remote_engines):
            target.wrapper()(self.broadcast)
        SlimeTargets.send_to_colocated_engine.wrapper()(self._send)
        SlimeTargets.repack_weights.wrapper()(self.repack_all)
        wrapper_of(dist, "broadcast")(self.post_broadcast)

    def abort(self) -> None:
        """Unblock the live engines, and this rank's GPU, if they wait in the broadcast group."""
        if (group := getattr(self._updater, "_model_update_groups", None)) is not None:
            abort_group(group)

    def disconnect(self, engines: Sequence[ActorHandle] = ()) -> None:
        """Destroy the broadcast group on this rank and on `engines`. NCCL needs both ends to do so at the same time."""
        if (group := getattr(self._updater, "_model_update_groups", None)) is None:
            return
        self._updater._model_update_groups = None
        calls = [engine.destroy_weights_update_group.remote(self._updater._group_name) for engine in engines]
        dist.destroy_process_group(group)
        self.get(calls)

    def fail(self, error: Exception) -> None:
        """End the current update with `error`, unless it has failed already. Any thread may call this."""
        if self.error is None:
            self.error = error
            self.abort()

    def get_one(self, reference: ray.ObjectRef) -> object:
        """Wait for a single call, such as one to the lock, and raise its errors instead of deferring them."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return ray.get(reference, timeout=_POLL_S)
            except ray.exceptions.GetTimeoutError as error:
                if time.monotonic() > deadline:
                    self.fail(error)
                if self.error is not None:
                    raise

    def get(self, references: ray.ObjectRef | list[ray.ObjectRef]) -> object:
        if not isinstance(references, list):
            return self.get_one(references)
        deadline = time.monotonic() + self._timeout_s
        while self.error is None:
            try:
                return ray.get(references, timeout=min(_POLL_S, self._timeout_s))
            except ray.exceptions.GetTimeoutError as error:
                if time.monotonic() > deadline:
                    self.fail(error)
            except ray.exceptions.RayError as error:
                self.fail(error)
        return []

    def _connect(
        self, original: Original, args: Namespace, name: str, engines: Sequence[ActorHandle], **kwargs: object
    ) -> Any:
        """Do not wait for a dead engine to join the trainer's process group."""
        deadline = time.monotonic() + self._timeout_s
        release_cached_memory()  # NCCL allocates outside torch's cache.
        replies: list[ray.ObjectRef] = []

        def connect() -> Any:
            _engine_replies.set(replies)
            return original(args, name, engines, **kwargs)

        with outlives_peers():
            group = in_thread(connect)
            while self.error is None and not wait([group], 1.0).done:
                calls = replies + [engine.get_url.remote() for engine in engines]
                self.get(ray.wait(calls, num_returns=len(calls), timeout=0.2)[0])
                if time.monotonic() > deadline:
                    self.fail(TimeoutError(f"the engines did not connect within {self._timeout_s:g} s"))
        if not wait([group], 1.0).done:
            return None
        try:
            return group.result()
        except RuntimeError as error:
            self.fail(error)
            return None

    def broadcast(self, original: Original, *args: object, **kwargs: object) -> Any:
        """Stop the broadcasts when an engine has died."""
        if self.error is not None:
            return []
        replies: list[ray.ObjectRef] = []
        is_sent = threading.Event()
        threading.Thread(target=self._watch_bucket, args=(replies, is_sent), daemon=True).start()
        token = _engine_replies.set(replies)
        self._may_create_communicator = True
        try:
            return original(*args, **kwargs)
        except RuntimeError as error:
            self.fail(error)
            return []
        finally:
            self._may_create_communicator = False
            _engine_replies.reset(token)
            is_sent.set()

    def _watch_bucket(self, replies: list[ray.ObjectRef], is_sent: threading.Event) -> None:
        """Fail the update if an engine reports an error during a bucket's broadcasts, or if those time out."""
        deadline = time.monotonic() + self._timeout_s
        while not is_sent.wait(min(_POLL_S, self._timeout_s)) and self.error is None:
            for reply in tuple(replies):
                if ray.wait([reply], timeout=0)[0]:
                    self.get([reply])
            if time.monotonic() > deadline:  # An unreachable engine closes no connection.
                self.fail(TimeoutError(f"the engines did not take a broadcast within {self._timeout_s:g} s"))

    def post_broadcast(self, original: Original, *args: object, **kwargs: object) -> Any:
        """Abandon a bucket's first broadcast if the update fails, because NCCL cannot abort while it connects."""
        if not self._may_create_communicator:
            return original(*args, **kwargs)
        self._may_create_communicator = False
        abort = partial(abort_group, kwargs.get("group"))
        return start_abandonable(partial(original, *args, **kwargs), self._raise_if_failed, abort)

    def _raise_if_failed(self) -> None:
        if self.error is not None:
            raise EngineLost("the weight update has failed while the broadcast group was connecting")

    def repack_all(self, original: Original, *, rollout_engines: Sequence[ActorHandle], **kwargs: object) -> None:
        """Make the INT4 engines that a cell has adopted repack their weights too."""
        adopted = self._updater.distributed_rollout_engines if self._updater.use_distribute else []
        original(rollout_engines=[*rollout_engines, *adopted], **kwargs)

    def _send(
        self,
        original: Original,
        *given: object,
        ipc_engine: EngineProxy | None,
        ipc_gather_group: dist.ProcessGroup,
        **kwargs: object,
    ) -> Any:
        """Share no tensors with a dead engine over CUDA IPC, because they would never be freed."""
        if ipc_engine is None:
            # On a reconnect, slime would create gather groups on those ranks alone that have none.
            self._updater._ipc_gather_group = dist.GroupMember.NON_GROUP_MEMBER
            return [], None
        failed = torch.tensor([int(self.error is not None or ipc_engine.handle is None)])
        dist.all_reduce(failed, group=ipc_gather_group)
        if failed.item():
            return [], None
        return original(*given, ipc_engine=ipc_engine, ipc_gather_group=ipc_gather_group, **kwargs)
