"""What the rollout servers' supervisor reports to the driver of a run with trainer cells."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ray.actor import ActorHandle

from trainer_hooks.frameworks.slime.servers.states import ServerEvent


@dataclass(frozen=True)
class RolloutServer:
    """A server that receives the policy's weights.

    Attributes:
        handle: Its first actor, or None if it is out of service.
        gpu_offset: Its first GPU, counted from the first rollout GPU.
        has_failed: Whether it has no restart left, or has failed since it last served for the whole time between two
            weight updates.
    """

    number: int
    handle: ActorHandle | None
    gpu_count: int
    gpu_offset: int
    parallel_config: Mapping[str, int] | None = None
    has_failed: bool = False


class LogEntry(NamedTuple):
    """An event for the run's log, which only the driver writes."""

    kind: str
    fields: dict[str, object]


def entry_of(event: ServerEvent) -> LogEntry:
    fields: dict[str, object] = {"side": "rollout", "cell": event.number, "incarnation": event.incarnation}
    if event.cause:
        fields["cause"] = event.cause
    if event.stacks:
        fields["stacks"] = event.stacks
    return LogEntry(event.kind, fields)


class ServerReport(NamedTuple):
    """The supervisor's new log entries and the state of its servers.

    `incomplete` is true if a server is out of service. `needs_trainer` is true if generation is waiting for weights
    that no server has, so that a trainer must send them.
    """

    entries: Sequence[LogEntry] = ()
    incomplete: bool = False
    needs_trainer: bool = False
