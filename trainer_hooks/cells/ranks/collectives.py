"""Collectives across trainer cells that survive the death of a member, and the store that cells use to rendezvous."""

from __future__ import annotations

import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from megatron_rollout.distributed.parallel import serve_store
from trainer_hooks.cells.ranks.link import GlooLink, GroupError, Link, NcclLink
from trainer_hooks.cells.supervision.health import CellTimeouts

__all__ = ["CrossCellGroup", "GroupError", "StoreServer"]

#: How often a rank whose handshake is overdue asks the store whether all other ranks are waiting too.
_OVERDUE_POLL_S = 1.0


class StoreServer:
    """The rendezvous store, which runs outside every cell. It listens only on `host` and has no authentication."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.store, port = serve_store(host, timeout_s=30.0)
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def close(self) -> None:
        del self.store


class CrossCellGroup:
    """A process group that connects one Megatron rank with the same rank of every other cell in the quorum.

    One thread configures the group and runs its operations. Any thread may call `abort`. After a failure, every operation
    raises GroupError until the group is configured again.

    Tensors may be on any device. The backend only sees copies, because an aborted operation can still write to its buffer
    after the caller has returned.

    Args:
        role: The model being trained, such as "actor". Each role has its own groups.
        megatron_rank: The rank within the cell.
        device: The CUDA device for NCCL, or None for gloo.
        host: The address on which gloo listens.
        progress: Called after each piece, to advance the heartbeat's progress counter.
    """

    #: Tensors are transferred in pieces of this size.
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
        self._link: Link | None = None
        self._number = -1
        self._aborted = -1
        self._handshakes = 0

    def configure(self, store_address: str, number: int, rank: int, world: int) -> None:
        """Join a new group, and return when all members have joined. The deadline is `timeouts.configure_s`.

        Args:
            store_address: The "host:port" of the driver's store.
            number: The group's generation, which must increase with every call.
            rank: This cell's position in the quorum.
            world: The number of cells in the quorum.
        """
        if number <= self._number:
            raise GroupError(f"{self.role}: cross-cell group {number} is not newer than {self._number}")
        self.close()
        name = f"{self.role} rank {self.megatron_rank}, cell rank {rank} of {world} in the quorum (group {number})"
        over_nccl = self.device.type == "cuda"
        link = NcclLink(name, rank, world, self.device) if over_nccl else GlooLink(name, rank, world, self._host)
        with self._lock:
            if number <= self._aborted:
                raise GroupError(f"{self.role}: cross-cell group {number} was aborted before it was formed")
            self._link, self._number, self._handshakes = link, number, 0
            self.rank, self.world = rank, world
        if world > 1:
            prefix, seconds = f"{self.role}/{number}/r{self.megatron_rank}", self.timeouts.configure_s
            with self._waiting():
                link.finish(link.submit(link.connect, store_address, prefix, seconds), "forming the group", seconds)

    def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Sum the tensors across all cells, in place. The result is bitwise identical in every cell.

        A slower cell may take up to `timeouts.attempt_s` to arrive. Once all cells have arrived, each piece must complete
        within `timeouts.collective_s`.

        Raises:
            GroupError: The operation failed, or the cells passed different shapes or dtypes. In the second case all cells
                raise, and the group remains usable.
        """
        link = self.check()
        if self.world == 1:
            return
        shapes = tuple((tensor.dtype, tuple(tensor.shape)) for tensor in tensors)
        if len(set(self._handshake(link, zlib.crc32(repr(shapes).encode())))) > 1:
            raise GroupError(
                f"{self.role}: the cells reduce different tensors; this cell has {len(shapes)}: {shapes[:8]}"
            )
        flat = [tensor.detach().reshape(-1) for tensor in tensors]
        self._transfer(flat, link.all_reduce, "all-reduce", self.timeouts.collective_s)
        for tensor, view in zip(tensors, flat, strict=True):
            if not tensor.is_contiguous():  # `reshape` may have made a copy.
                tensor.detach().copy_(view.view(tensor.shape))

    def send(self, data: Tensor, peer: int) -> None:
        """Send a flat tensor to cell rank `peer`. Each piece must complete within `timeouts.transfer_stall_s`."""
        send = partial(self.check().send, peer=peer)
        self._transfer([data], send, f"sending to cell rank {peer}", self.timeouts.transfer_stall_s, writes=False)

    def receive(self, data: Tensor, peer: int) -> None:
        """Fill a flat tensor with what cell rank `peer` sends. Both tensors must have the same size and dtype."""
        receive = partial(self.check().receive, peer=peer)
        self._transfer([data], receive, f"receiving from cell rank {peer}", self.timeouts.transfer_stall_s, reads=False)

    def check(self) -> Link:
        """Return the current link, or raise the GroupError that made the group unusable."""
        if (link := self._link) is None:
            raise GroupError(f"{self.role} rank {self.megatron_rank}: no quorum was configured")
        link.check()
        return link

    def abort(self, reason: str, through: int | None = None) -> None:
        """Make the running operation raise GroupError. This may be called from any thread and does not block.

        Args:
            through: The newest generation to abort, by default the current one. If that generation has not been formed
                yet, its `configure` will fail. Later generations are not affected.
        """
        with self._lock:
            self._aborted = max(self._aborted, self._number if through is None else through)
            if self._link is not None and self._number <= self._aborted:
                self._link.end(f"aborted: {reason}")

    def close(self) -> None:
        """Leave the group and free NCCL's GPU memory. This is idempotent."""
        with self._lock:
            link, self._link, self.world = self._link, None, 0
        if link is not None:
            link.leave("left")

    def _handshake(self, link: Link, value: int) -> list[int]:
        """Wait until all cells have reached this all-reduce, and return every cell's `value`.

        A late handshake means either a slow cell or a stalled network. To tell them apart, each rank that has waited for
        `collective_s` reports this to the store. If all ranks do, no cell is still computing, so the network has stalled.
        """
        self._handshakes += 1
        values = torch.zeros(self.world, dtype=torch.int64)
        values[self.rank] = value
        values = self._stage(values)
        began, what, key = time.monotonic(), "all-reduce handshake", f"overdue/{self._handshakes}"
        operation = link.submit(link.all_reduce, values)
        seconds, increment = self.timeouts.collective_s, 1
        with self._waiting():
            while not link.wait(operation, what, seconds):
                waited = time.monotonic() - began
                try:
                    if waited >= self.timeouts.attempt_s:
                        link.end(f"{what} was not done after {self.timeouts.attempt_s:g} s: a cell has not arrived")
                    elif link.store.add(key, increment) == self.world:
                        link.end(f"{what} was not done after {waited:.0f} s, although all cells have arrived")
                except RuntimeError as error:
                    link.end(f"{what} failed: {error}")
                seconds, increment = _OVERDUE_POLL_S, 0
        return values.tolist()

    def _transfer(
        self,
        flat: Sequence[Tensor],
        operation: Callable[[Tensor], None],
        what: str,
        seconds: float,
        *,
        reads: bool = True,
        writes: bool = True,
    ) -> None:
        """Run `operation` on a staging buffer for each piece of the tensors, allowing `seconds` per piece."""
        link = self.check()
        in_flight: deque[tuple[Future[None], Tensor, Tensor]] = deque()

        def finish() -> None:
            submitted, piece, part = in_flight.popleft()
            with self._waiting():
                link.finish(submitted, f"{what} of {part.numel()} elements", seconds)
            if writes:
                part.copy_(piece)
            self.progress()

        for tensor in flat:
            for part in tensor.split(self.piece_bytes // tensor.element_size()) if tensor.numel() else ():
                if len(in_flight) == link.depth:
                    finish()
                piece = self._stage(part, copy=reads)
                in_flight.append((link.submit(operation, piece), piece, part))
        while in_flight:
            finish()

    def _stage(self, part: Tensor, *, copy: bool = True) -> Tensor:
        piece = torch.empty(part.shape, dtype=part.dtype, device=self.device)
        if copy:
            piece.copy_(part)
        if piece.is_cuda:  # The link uses another stream.
            torch.cuda.current_stream(piece.device).synchronize()
        return piece

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self.waiting = True
        try:
            yield
        finally:
            self.waiting = False
