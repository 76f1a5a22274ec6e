"""Collectives over trainer cells, whose members may die at any moment, and the store at which they meet.

A `CrossCellGroup` exists for each Megatron rank of a cell; it connects that rank with the same rank of the other cells of
the quorum.
"""

from __future__ import annotations

import os
import threading
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed import PrefixStore, ProcessGroupGloo, Store, TCPStore
from torch.distributed.distributed_c10d import AllreduceOptions

from megatron_rollout.distributed.cross_world import outlives_peers
from megatron_rollout.distributed.parallel import serve_store
from trainer_hooks.cells.health import CellTimeouts

#: The backend's own timeout comes this much later than ours, so that ours decides what is reported.
_GRACE_S = 5.0


class GroupError(RuntimeError):
    """A cross-cell operation did not complete. What it was to fill is undefined: recompute it, never reduce it
    again."""


class StoreServer:
    """The key-value store through which cells find each other, outside every cell. host: the one address that it
    listens on; it has no authentication."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.store, port = serve_store(host, timeout_s=30.0)
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def close(self) -> None:
        del self.store


class _Link:
    """One process group and the one thread that touches it. The first failure, of an operation or from outside, ends
    both.

    Neither gloo nor the NCCL of a hung peer returns from a wait just because somebody wants it to (gloo's abort does
    nothing at all, and destroying the group blocks until the operation in flight has timed out). So operations run here,
    and whoever waits for one can leave at once. What is left behind ends by its own timeout, touching nothing but the
    copies it was given.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.group: Any = None
        self.gone: Future[None] = Future()
        self._end: Future[Any] = Future()  # why
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"cross-cell {name}")

    def check(self) -> None:
        """Raises GroupError if the group has ended."""
        if self._end.done():
            raise GroupError(f"{self.name}: {self._end.result()}")

    def submit(self, what: str, call: Callable[[], None]) -> Callable[[float], None]:
        """Have `call` run after what came before it. Returns what waits so many seconds for its end. Both raise GroupError
        as soon as the group has ended, whatever the backend still does."""
        self.check()
        done: Future[Any] = self._thread.submit(call)

        def finish(seconds: float) -> None:
            wait((done, self._end), seconds, FIRST_COMPLETED)
            if not done.done():
                self.end(f"{what} was not done after {seconds:g} s")
            elif (cause := done.exception()) is not None:
                self.end(f"{what} failed: {cause}")
            self.check()

        return finish

    def end(self, why: str) -> None:
        """From any thread; returns at once. The first reason stands."""
        with suppress(InvalidStateError):
            self._end.set_result(why)
            abort = None
            if (group := self.group) is not None and not isinstance(group, ProcessGroupGloo):
                abort = threading.Thread(target=group.abort, name=f"abort {self.name}", daemon=True)
                abort.start()
            self._thread.submit(self._release, abort)

    def _release(self, abort: threading.Thread | None) -> None:
        if abort is not None:
            abort.join(_GRACE_S)  # whoever waits for `gone` waits no longer
        self.group = None
        self.gone.set_result(None)


class CrossCellGroup:
    """The same Megatron rank of every cell in the quorum.

    role: train group, e.g. "actor"; groups with different roles never meet. megatron_rank: rank within the cell.
    device: CUDA device of this rank, over which NCCL links the cells; None: gloo, on the address `host`. Tensors may lie
    anywhere: what travels is a copy, so that an aborted operation, which may write to it seconds after everybody has left,
    never writes to a gradient. progress: called after each piece, for a heartbeat's progress counter.

    Threads: one thread configures and reduces; `abort` may come from any thread at any time. A group of one cell needs
    nobody: its sums are there already. What fails raises GroupError, and so does everything after it until the group is
    configured anew.
    """

    #: Everything travels in pieces of this size, two at a time.
    piece_bytes = 16 << 20

    def __init__(
        self,
        role: str,
        megatron_rank: int = 0,
        *,
        device: torch.device | None = None,
        host: str = "127.0.0.1",
        timeouts: CellTimeouts | None = None,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        self.role = role
        self.megatron_rank = megatron_rank
        self.timeouts = timeouts or CellTimeouts()
        self.device = device or torch.device("cpu")
        self.rank = 0
        self.world = 0
        self.waiting = False
        self.progress = progress
        self._host = host
        self._lock = threading.Lock()
        self._link: _Link | None = None
        self._number = -1
        self._aborted = -1
        self._alike: set[Any] = set()

    def configure(self, store_address: str, number: int, rank: int, world: int) -> None:
        """Join the other `world` - 1 cells within `timeouts.configure_s`. Every member calls it; it returns when all have.

        store_address: "host:port" of the driver's store. number: of the group, only grows. rank: this cell's in the
        quorum.
        """
        with self._lock:
            if number <= self._number:
                raise GroupError(f"{self.role}: cross-cell group {number} is not newer than {self._number}")
            if number <= self._aborted:
                raise GroupError(f"{self.role}: cross-cell group {number} was aborted before it was formed")
            old = self._leave("reconfigured")
            self._number, self.rank, self.world = number, rank, world
            name = f"{self.role} rank {self.megatron_rank}, cell rank {rank} of {world} in the quorum (group {number})"
            link = self._link = _Link(name)
        if world == 1:
            return

        def form() -> None:
            host, port = store_address.rsplit(":", 1)
            limit = timedelta(seconds=self.timeouts.configure_s)
            store = TCPStore(host.strip("[]"), int(port), is_master=False, timeout=limit)
            place = PrefixStore(f"{self.role}/{number}/r{self.megatron_rank}", store)
            if self.device.type == "cuda":
                _wait_until_gone(old)
                link.group = _nccl(place, rank, world, self.device, max(limit, self._collective_limit()))
            else:
                link.group = _gloo(place, rank, world, self._host, limit)

        self._wait(link.submit("forming the group", form), self.timeouts.configure_s)

    def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Sum every tensor over all cells, in place. All members pass the same shapes and dtypes in the same order; where
        they do not, all of them raise, and the group stays usable.

        The result is bitwise the same on all cells. `timeouts.collective_s` is the deadline of one piece.
        """
        self.check()
        if self.world == 1:
            return
        shapes = tuple((tensor.dtype, tuple(tensor.shape)) for tensor in tensors)
        if shapes not in self._alike:
            found = torch.zeros(self.world, dtype=torch.int64)
            found[self.rank] = zlib.crc32(repr(shapes).encode())
            self._sum([found])
            if len(found.unique()) > 1:
                raise GroupError(f"{self.role}: the cells reduce different tensors; here {len(shapes)}: {shapes[:8]}")
            self._alike.add(shapes)
        # reshape copies only what is not contiguous; those are copied back at the end.
        flat = [tensor.detach().reshape(-1) for tensor in tensors]
        self._sum(flat)
        for tensor, view in zip(tensors, flat, strict=True):
            if not tensor.is_contiguous():
                tensor.detach().copy_(view.view(tensor.shape))

    def _sum(self, flat: Sequence[Tensor]) -> None:
        options = AllreduceOptions()
        options.timeout = self._collective_limit()
        self._move(
            flat, lambda group, piece: group.allreduce([piece], options), "all-reduce", self.timeouts.collective_s
        )

    def _collective_limit(self) -> timedelta:
        return timedelta(seconds=self.timeouts.collective_s + _GRACE_S)

    def send(self, data: Tensor, peer: int) -> None:
        """Give `data` (flat) to cell rank `peer`, which calls `receive` with as much. `timeouts.transfer_stall_s`: how long
        the peer may be silent."""
        what = f"sending to cell rank {peer}"
        self._move(
            [data], lambda group, piece: group.send([piece], peer, 0), what, self.timeouts.transfer_stall_s, back=False
        )

    def receive(self, data: Tensor, peer: int) -> None:
        """The other side of `send`."""
        what = f"receiving from cell rank {peer}"
        self._move([data], lambda group, piece: group.recv([piece], peer, 0), what, self.timeouts.transfer_stall_s)

    def check(self) -> _Link:
        """Raises the GroupError that made the group unusable, if one has: work for it is in vain."""
        if self._link is None:
            raise GroupError(f"{self.role} rank {self.megatron_rank}: no quorum was configured")
        self._link.check()
        return self._link

    def abort(self, reason: str, through: int | None = None) -> None:
        """End whatever is in flight, from any thread; returns at once.

        through: newest group that is to be aborted, default: the present one. A later group is not touched, and a
        `configure` for an aborted one that has not begun yet will fail.
        """
        with self._lock:
            self._aborted = max(self._aborted, self._number if through is None else through)
            if self._link is not None and self._number <= self._aborted:
                self._link.end(f"aborted: {reason}")

    def close(self) -> None:
        """Leave the group; what NCCL held of the device's memory is free then. Safe to call again."""
        with self._lock:
            old = self._leave("left")
        if self.device.type == "cuda":
            _wait_until_gone(old)

    def _leave(self, why: str) -> _Link | None:
        old, self._link, self.world = self._link, None, 0
        if old is not None:
            old.end(why)
        self._alike.clear()
        return old

    def _move(
        self,
        flat: Sequence[Tensor],
        start: Callable[[Any, Tensor], Any],
        what: str,
        seconds: float,
        *,
        back: bool = True,
    ) -> None:
        """`start` an operation on a copy of each piece of the tensors and, with `back`, copy the result to its place. While
        one travels, the next is copied. seconds: for each piece."""
        link = self.check()
        flying: deque[tuple[Callable[[float], None], Tensor, Tensor]] = deque()

        def finish() -> None:
            travelled, piece, part = flying.popleft()
            self._wait(travelled, seconds)
            if back:
                part.copy_(piece)
            self.progress()

        def travel(piece: Tensor) -> None:
            work = start(link.group, piece)
            if piece.is_cuda:  # whose wait only orders streams
                work.wait()
                torch.cuda.synchronize(piece.device)
            else:
                work.wait(timedelta(seconds=seconds + _GRACE_S))

        parts = [part for one in flat for part in one.split(self.piece_bytes // one.element_size()) if part.numel()]
        for part in parts:
            if len(flying) == 2:
                finish()
            piece = part.to(self.device, copy=True)
            if piece.is_cuda:  # the other thread's stream knows nothing of this copy
                torch.cuda.current_stream(piece.device).synchronize()
            travelled = link.submit(f"{what} of {part.numel()} elements", partial(travel, piece))
            flying.append((travelled, piece, part))
        while flying:
            finish()

    def _wait(self, finish: Callable[[float], None], seconds: float) -> None:
        self.waiting = True
        try:
            finish(seconds)
        finally:
            self.waiting = False


def _wait_until_gone(old: _Link | None) -> None:
    """NCCL takes down one communicator and sets up another on the same device only in turn."""
    if old is not None:
        wait((old.gone,), _GRACE_S)


def _gloo(store: Store, rank: int, world: int, host: str, limit: timedelta) -> Any:
    """On one given address; gloo's default is whatever the host's name resolves to."""
    options = ProcessGroupGloo._Options()
    options._devices = [ProcessGroupGloo.create_device(hostname=host)]
    options._timeout = limit
    options._threads = 1
    return ProcessGroupGloo(store, rank, world, options)


def _nccl(store: Store, rank: int, world: int, device: torch.device, limit: timedelta) -> Any:
    """One whose calls return while peers are missing, so that it can be aborted. limit: for setting up connections, which
    NCCL does at the first sum, when slower cells may still compute."""
    from torch.distributed import ProcessGroupNCCL

    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(limit.total_seconds()))  # else half an hour
    torch.cuda.set_device(device)
    options = ProcessGroupNCCL.Options()
    options.config.blocking = False
    with outlives_peers():
        group = ProcessGroupNCCL(store, rank, world, options)
    group.eager_connect_single_device(device)
    return group
