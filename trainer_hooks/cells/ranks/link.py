"""One generation of a cross-cell process group, over gloo or NCCL, and the thread that runs its operations.

An operation blocks for as long as a peer is stopped or unreachable. Operations therefore run on a dedicated thread, while
the caller only waits for a future. The caller can always enforce its deadline, and it returns as soon as the link ends.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor
from torch.distributed import PrefixStore, ProcessGroupGloo, Store, TCPStore
from torch.distributed.distributed_c10d import AllreduceOptions

from megatron_rollout.distributed.cross_world import end_waits
from megatron_rollout.distributed.nccl import NcclCommunicator
from trainer_hooks.cells.supervision.diagnosis import Diagnosis, diagnose

#: How long a backend may take to release its resources after the link has ended.
_RELEASE_S = 5.0
#: How long after its last operation a rank keeps NCCL running for peers that are still receiving.
_LINGER_S = 2.0
#: How often a waiting caller checks the backend for errors.
_CHECK_S = 0.1
#: gloo requires a timeout for each operation. It never applies, because the caller ends the link at its own deadline.
_GLOO_TIMEOUT = timedelta(days=7)


class GroupError(RuntimeError):
    """A cross-cell operation failed. Its output is undefined, so recompute the input instead of reducing it again."""

    #: What this rank's own backend error says about its GPU. The message is no guide, as it may quote another cell's
    #: error.
    diagnosis = Diagnosis()


class Link(ABC):
    """A cross-cell process group that becomes permanently unusable at its first failure.

    `connect`, `all_reduce`, `send` and `receive` block. Pass them to `submit` instead of calling them directly.
    """

    #: How many operations the caller may submit before it waits for the first one.
    depth: int
    store: Store

    def __init__(self, name: str, rank: int, world: int) -> None:
        self.name, self.rank, self.world = name, rank, world
        #: Completes when the link has ended and the backend has released its resources.
        self.gone: Future[None] = Future()
        self._end: Future[Any] = Future()  # Holds the reason.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"cross-cell {name}")
        self._last_used = float("-inf")
        self._diagnosis = Diagnosis()

    def check(self) -> None:
        """Raise GroupError if the link has ended."""
        if self._end.done():
            raise self._error()  # As a local variable, it would keep the link and its buffers in a reference cycle.

    def _error(self) -> GroupError:
        error = GroupError(f"{self.name}: {self._end.result()}")
        error.diagnosis = self._diagnosis
        return error

    def submit(self, call: Callable[..., None], *arguments: Any) -> Future[None]:
        """Run `call` on the link's thread, after all earlier calls."""
        self.check()
        return self._thread.submit(call, *arguments)

    def wait(self, operation: Future[None], what: str, seconds: float) -> bool:
        """Return whether `operation` completed within `seconds`. Raise GroupError as soon as it fails or the link ends."""
        deadline = time.monotonic() + seconds
        while True:
            left = deadline - time.monotonic()
            done = operation in wait((operation, self._end), min(left, _CHECK_S), FIRST_COMPLETED).done
            if (cause := operation.exception() if done else self._backend_error()) is not None:
                # A peer's failure can cause any other kind of error, so only these two kinds say something about this
                # rank.
                if (diagnosis := diagnose(cause)).proves_gpu_faulty or not diagnosis.may_be_gpu:
                    self._diagnosis = diagnosis
                self.end(f"{what} failed: {cause}")
            self.check()
            self._last_used = time.monotonic()
            if done or left <= 0:
                return done

    def finish(self, operation: Future[None], what: str, seconds: float) -> None:
        """Wait for `operation`, and end the link with a GroupError if it takes longer than `seconds`."""
        if not self.wait(operation, what, seconds):
            self.end(f"{what} was not done after {seconds:g} s")
            self.check()

    def end(self, reason: str) -> None:
        """Abort the link, so that every pending and later operation raises GroupError with the first `reason` given.

        Any thread may call this, and it does not block.
        """

        def release() -> None:
            self._release()
            self.gone.set_result(None)

        with suppress(InvalidStateError):
            self._end.set_result(reason)
            threading.Thread(target=release, name=f"abort {self.name}", daemon=True).start()

    def leave(self, reason: str) -> None:
        """Close a healthy link that is no longer needed."""
        self.end(reason)

    def connect(self, store_address: str, prefix: str, timeout_s: float) -> None:
        """Rendezvous with the other ranks under `prefix` in the store at "host:port"."""
        host, port = store_address.rsplit(":", 1)
        timeout = timedelta(seconds=timeout_s)
        self.store = PrefixStore(prefix, TCPStore(host.strip("[]"), int(port), is_master=False, timeout=timeout))
        self._connect(timeout)

    @abstractmethod
    def all_reduce(self, tensor: Tensor) -> None: ...

    @abstractmethod
    def send(self, tensor: Tensor, peer: int) -> None: ...

    @abstractmethod
    def receive(self, tensor: Tensor, peer: int) -> None: ...

    @abstractmethod
    def _connect(self, timeout: timedelta) -> None: ...

    @abstractmethod
    def _release(self) -> None:
        """Interrupt the running operation and free the backend. This runs on its own thread."""

    def _backend_error(self) -> BaseException | None:
        """Return an error that the backend has seen but that does not unblock the running operation."""
        return None


class GlooLink(Link):
    """A link over gloo that listens only on the address `host`."""

    depth = 2  # The next piece is copied while the previous one is in flight.

    def __init__(self, name: str, rank: int, world: int, host: str) -> None:
        super().__init__(name, rank, world)
        self._host = host
        self._group: Any = None

    def all_reduce(self, tensor: Tensor) -> None:
        options = AllreduceOptions()
        options.timeout = _GLOO_TIMEOUT
        self._group.allreduce([tensor], options).wait()

    def send(self, tensor: Tensor, peer: int) -> None:
        self._group.send([tensor], peer, 0).wait(_GLOO_TIMEOUT)

    def receive(self, tensor: Tensor, peer: int) -> None:
        self._group.recv([tensor], peer, 0).wait(_GLOO_TIMEOUT)

    def _connect(self, timeout: timedelta) -> None:
        options = ProcessGroupGloo._Options()
        options._devices = [ProcessGroupGloo.create_device(hostname=self._host)]
        options._timeout = timeout
        options._threads = 1
        self._group = ProcessGroupGloo(self.store, self.rank, self.world, options)

    def _release(self) -> None:
        with suppress(RuntimeError):  # The executor takes no work while the interpreter exits.
            wait([self._thread.submit(setattr, self, "_group", None)], _RELEASE_S)
        if (group := self._group) is not None:
            end_waits(group)


class NcclLink(Link):
    """A link over NCCL on `device`."""

    # Any CUDA call can block behind a stalled NCCL kernel, and would then escape the deadline. So the caller makes none
    # while an operation is in flight.
    depth = 1

    def __init__(self, name: str, rank: int, world: int, device: torch.device) -> None:
        super().__init__(name, rank, world)
        self._communicator = NcclCommunicator(device)

    def all_reduce(self, tensor: Tensor) -> None:
        self._communicator.all_reduce(tensor)

    def send(self, tensor: Tensor, peer: int) -> None:
        self._communicator.send(tensor, peer)

    def receive(self, tensor: Tensor, peer: int) -> None:
        self._communicator.receive(tensor, peer)

    def leave(self, reason: str) -> None:
        """Let the peers finish the last operation, end the link, and wait until its GPU memory is free.

        An operation can be complete on this rank while NCCL's proxy thread still holds data for a peer. An abort drops
        that data, and the peer would wait for it until its deadline.
        """
        if (left := self._last_used + _LINGER_S - time.monotonic()) > 0:
            with suppress(GroupError):
                self.wait(self.submit(self._wait_until_all_leave), "leaving", left)
        self.end(reason)
        wait([self.gone], _RELEASE_S)

    def _wait_until_all_leave(self) -> None:
        count, pause_s = self.store.add("left", 1), 0.002
        while count < self.world and wait([self._end], pause_s).not_done:
            count, pause_s = self.store.add("left", 0), 1.5 * pause_s

    def _connect(self, timeout: timedelta) -> None:
        self._communicator.connect(self.store, self.rank, self.world)

    def _release(self) -> None:
        self._communicator.abort()

    def _backend_error(self) -> BaseException | None:
        try:
            self._communicator.check()
        except RuntimeError as error:
            return error
        return None
