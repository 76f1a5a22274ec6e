"""The transports that move weights from a trainer cell to its rollout cells."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

import torch
import torch.distributed as dist
from safetensors import SafetensorError

from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed
from megatron_rollout.distributed.parallel import together
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.weights import ModelPart, save_hf, whole_tensors
from megatron_rollout.refit.buckets import BUCKET_BYTES, flatten, make_buckets, unflatten
from megatron_rollout.refit.reshard import ReshardTransfer
from megatron_rollout.refit.tensors import BadWeights, Entry, HFLoader, entries
from megatron_rollout.runtime.device import device
from megatron_rollout.runtime.directories import directory_of, remove_old, versions
from megatron_rollout.runtime.fault_injection import fault_point

_POLL_S = 0.01


class Destination(ModelPart, Protocol):
    """The part of `RolloutRank` that a transport needs to write weights."""

    @property
    def loader(self) -> HFLoader: ...


class Transfer(Protocol):
    """One rank's end of a weight transport. All ranks of the trainer cell and its rollout cells call each method.

    `link` is the process group with this rank's peers. After an exception, only `link.close` may be called.
    """

    link: CrossWorldGroup

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Check that both sides have matching models and the same version, without writing any weights.

        `within_s` is the timeout for this call and the following `move` together.

        Raises:
            TransferFailed: A peer failed or is late.
            ValueError: The models differ.
        """

    def move(self) -> None:
        """Overwrite the destination's weights. After TransferFailed, they are a mix of versions."""


class BroadcastTransfer:
    """Broadcasts buckets of whole Hugging Face tensors, from which each rollout rank keeps its slices.

    This moves more bytes than resharding, but neither side needs to know the other's layout. The group has one rank
    from each of the trainer's pipeline `stages`, followed by the rollout ranks.
    """

    def __init__(
        self,
        *,
        rank: int,
        world_size: int,
        source_ranks: int,
        stages: int = 1,
        bucket_bytes: int = BUCKET_BYTES,
        source: ModelPart | None = None,
        destination: Destination | None = None,
        **group: Any,
    ) -> None:
        self._bucket_bytes = bucket_bytes
        self._buckets: list[tuple[int, list[Entry]]] = []  # The sending stage and the entries of each bucket.
        self._source: ModelPart | None = None
        self._helpers: list[dist.ProcessGroup] = []  # The ranks that gather a stage's tensors.
        if source is not None and source.weight_map.architecture.attention_dp > 1:
            self._source, self._helpers = source, [source.groups.tp_dp_cp]
        elif source is not None and source.groups.dp_cp.rank() == 0:
            self._source, self._helpers = source, [source.groups.tp]
        self._destination = destination
        link_rank, link_size = stages + rank - source_ranks, stages + world_size - source_ranks
        if self._source is not None and self._helpers[0].rank() == 0:
            link_rank = self._source.groups.pp.rank()
        elif destination is None:  # This rank only takes part in the TP gather.
            link_rank, link_size = 0, 1
        self.link = CrossWorldGroup(rank=link_rank, world_size=link_size, **group)

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Let every rollout rank check the trainer's list of tensors against its model."""
        self.link.within(within_s)
        with together(*self._helpers):  # Otherwise the other TP ranks would hang in `move`.
            if self.link.world_size > 1:
                self._agree(version)
        fault_point("refit_planned")

    def _agree(self, version: int) -> None:
        offers = self.link.exchange([] if self._source is None else entries(self._source))
        self._buckets = [
            (stage, b) for stage, offer in enumerate(offers) for b in make_buckets(offer, self._bucket_bytes)
        ]
        objection = ""
        if self._destination is not None:
            try:
                offered = [(entry.name, entry.shape) for offer in offers for entry in offer]
                self._destination.loader.check(offered, whole=True)
            except BadWeights as error:
                objection = str(error)
        self.link.agree(version, objection)

    def move(self) -> None:
        """Broadcast the buckets, and write this rank's slices on the destination."""
        tensors = whole_tensors(self._source) if self._source is not None else iter(())
        try:
            for number, (stage, bucket) in enumerate(self._buckets):
                if self.link.rank == stage:
                    flat = flatten([next(tensors)[1] for _ in bucket])
                else:
                    flat = torch.empty(sum(e.nbytes for e in bucket), dtype=torch.uint8, device=device())
                self.link.wait([self.link.post_broadcast(flat, root=stage)])
                if self._destination is not None:
                    self._destination.loader.load_tensors(unflatten(flat, bucket))
                fault_point("refit_middle" if number else "refit_first_window")
            self.link.settle()
        finally:  # Even after a failure, the stage's other ranks need this rank in their gathers.
            for _ in tensors:
                pass


class VersionGone(TransferFailed, LookupError):
    """The requested weight version is not on disk. The message names the newest one that is."""


def open_version(path: Path) -> HFReader:
    """Open all files of one weight version, so that they stay readable even if the directory is removed.

    Raises VersionGone if they cannot be opened.
    """
    try:
        return HFReader(path)
    except (OSError, SafetensorError) as error:
        why = (getattr(error, "strerror", None) or str(error)).removeprefix(f"{path}: ")
        raise _gone(path, why) from error


def _gone(path: Path, why: str) -> VersionGone:
    if not (path.name.startswith("v") and path.name[1:].isdigit()):
        return VersionGone(f"{path} cannot be read: {why}")
    on_disk = versions(path.parent)
    newest = f"the newest one there is version {on_disk[-1]}" if on_disk else "no version is there"
    return VersionGone(f"version {int(path.name[1:])} cannot be read from {path.parent} ({why}); {newest}")


class DiskTransfer:
    """A weight transport through shared storage, with one directory of safetensors per version, renamed atomically.

    Args:
        directory: The parent of this trainer cell's version directories.
        checkpoint: The directory from which config and tokenizer files are copied.
    """

    def __init__(
        self,
        *,
        name: str,
        directory: str,
        checkpoint: str = "",
        source: ModelPart | None = None,
        destination: Destination | None = None,
        timeout_s: float = 120.0,
        **_: object,
    ) -> None:
        self.link = CrossWorldGroup(name=name, timeout_s=timeout_s)  # Only tracks the deadline and aborts.
        self.root = Path(directory)
        self._checkpoint = checkpoint
        self._source = source if source is not None and source.groups.dp_cp.rank() == 0 else None
        self._leads = self._source is not None and self._source.groups.tp.rank() == self._source.groups.pp.rank() == 0
        self._destination = destination
        self._written: int | None = None
        self._reader: HFReader | None = None
        if self._leads:  # Versions left by an earlier run must not be mistaken for this run's.
            remove_old(self.root, kept=0)

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """On trainer ranks, write the weights to disk as `version`. On server ranks, wait for the files and check them."""
        self.link.within(within_s)
        path = directory_of(self.root, version)
        if self._source is not None and version != self._written:  # A late cell reads the existing files.
            partial = path.with_name(f"{path.name}.partial")
            save_hf(self._source, partial, source=self._checkpoint)
            if self._leads:
                os.rename(partial, path)
                remove_old(self.root)
            self._written = version
        if self._destination is not None:
            while not path.is_dir():
                self.link.check_time(f"waiting for version {version} in {self.root}")
                if versions(self.root)[-1:] > [version]:
                    raise _gone(path, "it was removed")
                time.sleep(_POLL_S)
            self._reader = open_version(path)
            self._destination.loader.check_files(self._reader)
        fault_point("refit_planned")

    def move(self) -> None:
        """On server ranks, load this rank's slices of the weights from the files that `prepare` opened."""
        if self._destination is None or (reader := self._reader) is None:
            return
        fault_point("refit_first_window")
        loader = self._destination.loader
        for name in loader.names_in(reader):
            self.link.check_time(f"reading {reader.directory}")
            loader.load_files([name], reader)


#: The transports between separate processes, by their --refit-transport name.
TRANSPORTS: dict[str, Callable[..., Transfer]] = {
    "reshard": ReshardTransfer,
    "broadcast": BroadcastTransfer,
    "disk": DiskTransfer,
}


@contextlib.contextmanager
def leaving_on_error(leave: Callable[[str], None]) -> Iterator[None]:
    """On any exception, call `leave` with the reason, so that the transfer's peers fail now and not at their timeout."""
    try:
        yield
    except BaseException as error:
        leave(f"{type(error).__name__}: {error}")
        raise


class RefitMember:
    """Holds the weight transfer that a rank has joined. One thread joins, uses and leaves it; any thread may abort it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.joined: Transfer | None = None
        self._aborted: deque[tuple[str, str]] = deque(maxlen=64)  # An abort can arrive before its join.

    def join(self, group: Mapping[str, Any], *, transport: str = "reshard", **parts: Any) -> None:
        """Leave the previous transfer and join a new one. After TransferFailed, none is joined.

        Args:
            group: The arguments of the transport.
            transport: A key of `TRANSPORTS`.
            parts: `source` on trainer ranks, `destination` on rollout ranks, or both.
        """
        self.leave()
        transfer = TRANSPORTS[transport](**group, **parts)
        with self._lock:
            self.joined = transfer
            reason = dict(self._aborted).get(transfer.link.name)
        if reason is not None:
            transfer.link.abort(reason)
        with leaving_on_error(self.leave):
            transfer.link.join()

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Validate the joined weight transfer (see `Transfer.prepare`), and leave it if that raises."""
        if self.joined is None:
            raise TransferFailed("this rank has joined no refit group")
        with leaving_on_error(self.leave):
            self.joined.prepare(version, within_s)

    def move(self) -> None:
        """Move the weights of the joined transfer (see `Transfer.move`), and leave it if that raises."""
        assert self.joined is not None
        with leaving_on_error(self.leave):
            self.joined.move()

    def abort(self, name: str, reason: str) -> None:
        """Abort the transfer `name` from any thread, even if this rank only joins it later."""
        with self._lock:
            self._aborted.append((name, reason))
            joined = self.joined
        if joined is not None and joined.link.name == name:
            joined.link.abort(reason)

    def leave(self, reason: str = "") -> None:
        """Leave the transfer. With a `reason`, abort it first, so that the peers' running operations fail."""
        with self._lock:
            joined, self.joined = self.joined, None
        if joined is not None:
            if reason:
                joined.link.abort(reason)
            joined.link.close()
