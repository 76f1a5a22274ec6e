"""The transport classes of b584427, on top of `refit.transports`.

They join their process group first and receive the models in `prepare`. Today's classes take the models in their
constructor, so each adapter creates one in `prepare` and gives it the group that it has joined.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from megatron_rollout.directories import remove_old
from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed
from megatron_rollout.model.weights import ModelPart
from megatron_rollout.refit import transports
from megatron_rollout.refit.buckets import BUCKET_BYTES
from megatron_rollout.refit.reshard import ReshardTransfer
from megatron_rollout.refit.tensors import BadWeights

Progress = Callable[[int], None]
Shard = ModelPart
RefitGroup = CrossWorldGroup
RefitMismatch = BadWeights
TransferAborted = TransferFailed
PinnedReader = transports.open_version


class Transport:
    """One rank's end of a transfer. `bytes_sent` and `bytes_received` count the network traffic of the last `move`."""

    def __init__(self, link: CrossWorldGroup, *, sends: bool) -> None:
        self.link, self.name = link, link.name
        self.bytes_sent = self.bytes_received = 0
        self._sends = sends
        self._models: list[Any] = []
        self._transfer: Any = None

    def join(self) -> None:
        """Rendezvous with the other ranks, or raise TransferFailed."""
        self.link.join()

    def prepare(
        self, source: Shard | None, destination: Shard | None, *, version: int, within_s: float | None = None
    ) -> None:
        """Check that both sides match, without writing weights. Raises ValueError or TransferFailed."""
        source = source if self._sends else None
        if (models := [getattr(part, "model", None) for part in (source, destination)]) != self._models:
            self._transfer, self._models = self._create(source, destination), models
            self._transfer.link = self.link
        self._transfer.prepare(version, within_s)

    def move(self, progress: Progress | None = None) -> None:
        """Overwrite the destination's weights, and then call `progress(0)`. Raises TransferFailed."""
        if self._transfer is None:
            raise TransferFailed(f"{self.link}: call prepare before move")
        with torch.no_grad():
            self._transfer.move()
        self.bytes_sent, self.bytes_received = self._traffic()
        if progress is not None:
            progress(0)

    def abort(self, reason: str) -> None:
        """Make the running operation fail. Any thread may call this."""
        self.link.abort(reason)

    def close(self) -> None:
        """Leave the group. Calling this again has no effect."""
        self._transfer, self._models = None, []
        self.link.close()

    def _create(self, source: Any, destination: Any) -> Any:
        raise NotImplementedError

    def _traffic(self) -> tuple[int, int]:
        return 0, 0


class ReshardGroup(Transport):
    """Deprecated. Use `refit.reshard.ReshardTransfer`, whose arguments this takes."""

    def __init__(
        self, *, destination_offset: int | None = None, sends: bool = True, partial: bool = False, **options: Any
    ) -> None:
        if partial:
            raise ValueError("partial=True is no longer supported; join one group with all pipeline stages")
        super().__init__(ReshardTransfer(**options).link, sends=sends)
        self._options = options

    def _create(self, source: Any, destination: Any) -> Any:
        return ReshardTransfer(source=source, destination=destination, **self._options)

    def _traffic(self) -> tuple[int, int]:
        moved, rank = self._transfer.moved, self.link.rank
        sent, received = (sum(size for pair, size in moved.items() if pair[end] == rank) for end in (0, 1))
        return sent, received


class BroadcastGroup(Transport):
    """Deprecated. Use `refit.transports.BroadcastTransfer`. Only rollout ranks have a `destination_offset`."""

    def __init__(
        self,
        *,
        rank: int,
        world_size: int,
        source_ranks: int,
        destination_offset: int | None = None,
        stages: int = 1,
        stage: int | None = None,
        tp_rank: int = 0,
        sends: bool = True,
        bucket_bytes: int = BUCKET_BYTES,
        **group: Any,
    ) -> None:
        sizes = dict(rank=rank, world_size=world_size, source_ranks=source_ranks, stages=stages)
        self._options: dict[str, Any] = dict(bucket_bytes=bucket_bytes, **sizes, **group)
        self._receives = destination_offset is not None
        place, members = stages + rank - source_ranks, stages + world_size - source_ranks
        if not self._receives:  # One rank of each stage sends, and the others only take part in its TP gather.
            place, members = (stage or 0, members) if sends and tp_rank == 0 else (0, 1)
        super().__init__(CrossWorldGroup(rank=place, world_size=members, **group), sends=sends)

    def _create(self, source: Any, destination: Any) -> Any:
        return transports.BroadcastTransfer(source=source, destination=destination, **self._options)

    def _traffic(self) -> tuple[int, int]:
        buckets = [bucket for stage, bucket in self._transfer._buckets if self._receives or stage == self.link.rank]
        size = sum(entry.nbytes for bucket in buckets for entry in bucket)
        return (0, size) if self._receives else (size, 0)


class DiskTransfer(Transport):
    """Deprecated. Use `refit.transports.DiskTransfer`. The rank that `leads` publishes and removes the versions."""

    def __init__(self, *, sends: bool = True, leads: bool = False, **options: Any) -> None:
        # Given a source, the constructor would clear the directory, which must happen as early as `join`.
        self._disk = transports.DiskTransfer(**options)
        self._disk._leads, self.root = leads, self._disk.root
        super().__init__(self._disk.link, sends=sends)

    def join(self) -> None:
        """Remove the versions that an earlier run has left."""
        if self._disk._leads:
            remove_old(self.root, kept=0)

    def _create(self, source: Any, destination: Any) -> Any:
        self._disk._source, self._disk._destination = source, destination
        return self._disk
