"""The trainer's side of a refit, with the calls of b584427's `weight_sync.member`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from megatron_rollout.refit import transports


def as_source(shard: Any, transport: str) -> dict[str, Any]:
    """Return what a trainer rank adds to the arguments of its refit group."""
    return {"source": shard}


class RefitMember:
    """Deprecated. Use `megatron_rollout.refit.transports.RefitMember`."""

    def __init__(self) -> None:
        self._member = transports.RefitMember()
        self.abort, self.leave = self._member.abort, self._member.leave

    def join(self, groups: Sequence[Mapping[str, Any]], *, transport: str = "reshard") -> None:
        if len(groups) != 1 or groups[0].get("partial") or "source" not in groups[0]:
            raise ValueError("join one group for all pipeline stages, and add as_source(shard, transport) to it")
        self._member.join({key: value for key, value in groups[0].items() if key != "partial"}, transport=transport)

    def prepare(self, source: Any, destination: Any, *, version: int, within_s: float | None = None) -> None:
        self._member.prepare(version, within_s)

    def move(self, progress: Callable[[int], None] | None = None) -> None:
        self._member.move()
        if progress is not None:
            progress(0)
