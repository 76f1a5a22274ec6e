"""The ways for weights between a trainer cell and its rollout cells, and the one that a rank has joined."""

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
from safetensors import SafetensorError

from megatron_rollout.device import device
from megatron_rollout.directories import directory_of, remove_old, versions
from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed
from megatron_rollout.distributed.parallel import together
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.weights import ModelPart, save_hf, whole_tensors
from megatron_rollout.refit.buckets import BUCKET_BYTES, cut, flatten, unflatten
from megatron_rollout.refit.reshard import ReshardTransfer
from megatron_rollout.refit.tensors import BadWeights, Entry, HFLoader, entries

_POLL_S = 0.01


class Destination(ModelPart, Protocol):
    """A `RolloutRank`."""

    @property
    def loader(self) -> HFLoader: ...


class Transfer(Protocol):
    """One rank's end of the transfers between one trainer cell and its rollout cells, on one of the ways for weights.

    Collective over their ranks. After an exception only `link.close` is of use. link: to the ranks that it exchanges
    something with, in a group that is named as the transfer.
    """

    link: CrossWorldGroup

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Everything up to the first write into the destination: both sides match, and mean the same version.

        within_s: for this and the following `move`. Raises TransferFailed, or a ValueError that lists what disagrees.
        """

    def move(self) -> None:
        """Overwrite the destination's weights. Raises TransferFailed: they are of no version then."""


class BroadcastTransfer:
    """Buckets of whole Hugging Face tensors, from one rank of each pipeline stage of the trainer cell to all ranks of its
    rollout cells, each of which keeps its own slices. More bytes than resharding, but neither side needs to know the
    other's layout.

    stages: pipeline stages of the trainer. One rank of each is in the group, in order, then come the rollout ranks.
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
        self._buckets: list[tuple[int, list[Entry]]] = []  # (stage that sends it, what is in it)
        self._source = source if source is not None and source.groups.dp_cp.rank() == 0 else None
        self._destination = destination
        place, members = stages + rank - source_ranks, stages + world_size - source_ranks
        if self._source is not None and self._source.groups.tp.rank() == 0:
            place = self._source.groups.pp.rank()
        elif destination is None:  # it only helps to gather
            place, members = 0, 1
        self.link = CrossWorldGroup(rank=place, world_size=members, **group)

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """The trainer says what it will send; every rollout rank checks it against its model before it says yes."""
        helpers = () if self._source is None else (self._source.groups.tp,)
        self.link.within(within_s)
        with together(*helpers):  # they would wait for each other in `move`
            if self.link.world_size > 1:
                self._agree(version)
        fault_point("refit_planned")

    def _agree(self, version: int) -> None:
        offers = self.link.exchange([] if self._source is None else entries(self._source))
        self._buckets = [(stage, b) for stage, offer in enumerate(offers) for b in cut(offer, self._bucket_bytes)]
        objection = ""
        if self._destination is not None:
            try:
                offered = [(entry.name, entry.shape) for offer in offers for entry in offer]
                self._destination.loader.check(offered, whole=True)
            except BadWeights as error:
                objection = str(error)
        self.link.agree(version, objection)

    def move(self) -> None:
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
        finally:  # whatever became of the transfer: the other ranks of the stage wait for this one's slices
            for _ in tensors:
                pass


class VersionGone(TransferFailed, LookupError):
    """The version that was to be read is not there (any more); the message names it and the newest one."""


def open_version(path: Path) -> HFReader:
    """The weights of one version, to read them whatever becomes of the directory. Raises VersionGone."""
    try:
        return HFReader(path)
    except (OSError, SafetensorError) as error:
        why = (getattr(error, "strerror", None) or str(error)).removeprefix(f"{path}: ")
        raise _gone(path, why) from error


def _gone(path: Path, why: str) -> VersionGone:
    if not (path.name.startswith("v") and path.name[1:].isdigit()):
        return VersionGone(f"{path} cannot be read: {why}")
    there = versions(path.parent)
    newest = f"the newest one there is version {there[-1]}" if there else "no version is there"
    return VersionGone(f"version {int(path.name[1:])} cannot be read from {path.parent} ({why}); {newest}")


class DiskTransfer:
    """Each version is a directory of safetensors, written whole beside its place by the trainer cell and then renamed.

    A reader opens every file of a directory before it reads the first byte. After that it does not matter what becomes of
    the directory: the open files stay what they were.

    directory: of this trainer cell's weights, one directory a version below it. checkpoint: where config and tokenizer
    files are copied from. What else other transports take is not needed here.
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
        self.link = CrossWorldGroup(name=name, timeout_s=timeout_s)  # nobody to meet
        self.root = Path(directory)
        self._checkpoint = checkpoint
        self._source = source if source is not None and source.groups.dp_cp.rank() == 0 else None
        self._leads = self._source is not None and self._source.groups.tp.rank() == self._source.groups.pp.rank() == 0
        self._destination = destination
        self._written: int | None = None
        self._reader: HFReader | None = None
        if self._leads:  # what an earlier run left must not be taken for this one's versions
            remove_old(self.root, kept=0)

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Write the version whole, or wait until it is there and has every tensor."""
        self.link.within(within_s)
        path = directory_of(self.root, version)
        if self._source is not None and version != self._written:  # a cell that comes later reads what is there
            self._write(self._source, path)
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

    def _write(self, source: ModelPart, path: Path) -> None:
        partial = path.with_name(f"{path.name}.partial")
        save_hf(source, partial, source=self._checkpoint)
        if self._leads:
            os.rename(partial, path)  # readers wait for it
            remove_old(self.root)

    def move(self) -> None:
        if self._destination is None or (reader := self._reader) is None:
            return
        fault_point("refit_first_window")
        loader = self._destination.loader
        for name in loader.expected:
            self.link.check_time(f"reading {reader.directory}")
            loader.load([name], reader)


#: What moves weights between cells of separate processes, by the name of the option.
TRANSPORTS: dict[str, Callable[..., Transfer]] = {
    "reshard": ReshardTransfer,
    "broadcast": BroadcastTransfer,
    "disk": DiskTransfer,
}


class RefitMember:
    """The transfer that a rank has joined. Joined, used and left by one thread, aborted from any other."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.joined: Transfer | None = None
        self._aborted: deque[tuple[str, str]] = deque(maxlen=64)  # some before their transfer was joined

    def join(self, group: Mapping[str, Any], *, transport: str = "reshard", **parts: Any) -> None:
        """Leave what was joined before, and join a transfer of these arguments.

        transport: see TRANSPORTS. parts: `source` (trainer ranks), `destination` (rollout ranks), or both. Raises
        TransferFailed; nothing is joined then.
        """
        self.leave()
        transfer = TRANSPORTS[transport](**group, **parts)
        with self._lock:
            self.joined = transfer
            reason = dict(self._aborted).get(transfer.link.name)
        if reason is not None:
            transfer.link.abort(reason)
        with self._left_by_all():
            transfer.link.join()

    @contextlib.contextmanager
    def _left_by_all(self) -> Iterator[None]:
        """Whatever is raised inside ends the transfer for the peers, too: they would wait for this rank until the
        deadline."""
        try:
            yield
        except BaseException as error:
            self.leave(f"{type(error).__name__}: {error}")
            raise

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """See `Transfer`. Raises TransferFailed or ValueError; the transfer is left then."""
        if self.joined is None:
            raise TransferFailed("this rank has joined no refit group")
        with self._left_by_all():
            self.joined.prepare(version, within_s)

    def move(self) -> None:
        assert self.joined is not None  # since `prepare`
        with self._left_by_all():
            self.joined.move()

    def abort(self, name: str, reason: str) -> None:
        """Make whatever this rank does in `name` raise now, also if it joins it only later. From any thread."""
        with self._lock:
            self._aborted.append((name, reason))
            joined = self.joined
        if joined is not None and joined.link.name == name:
            joined.link.abort(reason)

    def leave(self, reason: str = "") -> None:
        """reason: of leaving while peers may be at something, which then fails."""
        with self._lock:
            joined, self.joined = self.joined, None
        if joined is not None:
            if reason:
                joined.link.abort(reason)
            joined.link.close()
