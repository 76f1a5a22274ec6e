"""b584427's `weight_sync.member`, which joins transports and leaves them on any error."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from megatron_rollout.compat.frozen.transports import (
    BroadcastGroup,
    DiskTransfer,
    Progress,
    ReshardGroup,
    Shard,
    TransferAborted,
    TransferFailed,
    Transport,
)
from megatron_rollout.refit.transports import leaving_on_error

TRANSPORTS: dict[str, type[Transport]] = {"reshard": ReshardGroup, "broadcast": BroadcastGroup, "disk": DiskTransfer}


def make(transport: str, **arguments: Any) -> Transport:
    """Create a transport by name. Raises ValueError for an unknown one."""
    if transport not in TRANSPORTS:
        raise ValueError(f"transport must be one of {', '.join(TRANSPORTS)}, got {transport!r}")
    return TRANSPORTS[transport](**arguments)


def as_source(shard: Any, transport: str) -> dict[str, Any]:
    """Return what a trainer rank adds to the arguments of its transport."""
    groups = shard.groups
    place: dict[str, Any] = {"sends": groups.dp_cp.rank() == 0}
    if transport == "broadcast":
        place |= {"stage": groups.pp.rank(), "tp_rank": groups.tp.rank()}
    if transport == "disk":
        place["leads"] = place["sends"] and groups.tp.rank() == groups.pp.rank() == 0
    return place


class RefitMember:
    """Deprecated. Use `megatron_rollout.refit.transports.RefitMember`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups: list[Transport] = []
        self._aborted: deque[tuple[str, str]] = deque(maxlen=64)

    def join(self, groups: Sequence[Mapping[str, Any]], *, transport: str = "reshard") -> None:
        self.leave()
        joined = [make(transport, **arguments) for arguments in groups]
        with self._lock:
            self._groups = joined
            early = dict(self._aborted)
        with leaving_on_error(self.leave):
            for group in joined:
                if (name := group.name) in early:
                    raise TransferAborted(f"refit group {name}: aborted before it was joined: {early[name]}")
                group.join()

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(group.name for group in self._groups)

    def prepare(
        self,
        source: Shard | None,
        destination: Shard | None,
        *,
        version: int,
        within_s: float | None = None,
    ) -> None:
        if not self._groups:
            raise TransferFailed("this rank has joined no refit group")
        deadline = None if within_s is None else time.monotonic() + within_s
        with leaving_on_error(self.leave):
            for group in self._groups:
                left = None if deadline is None else deadline - time.monotonic()
                group.prepare(source, destination, version=version, within_s=left)

    def move(self, progress: Progress | None = None) -> None:
        with leaving_on_error(self.leave):
            for group in self._groups:
                group.move(progress)

    @property
    def bytes_sent(self) -> int:
        return sum(group.bytes_sent for group in self._groups)

    @property
    def bytes_received(self) -> int:
        return sum(group.bytes_received for group in self._groups)

    def abort(self, name: str, reason: str) -> None:
        """Abort the group `name` from any thread, even if this rank only joins it later."""
        with self._lock:
            self._aborted.append((name, reason))
            chosen = [group for group in self._groups if group.name == name]
        for group in chosen:
            group.abort(reason)

    def leave(self, reason: str = "") -> None:
        with self._lock:
            groups, self._groups = self._groups, []
        for group in groups:
            if reason:
                group.abort(reason)
            group.close()
