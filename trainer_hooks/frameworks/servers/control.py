"""What the driver of a run with trainer cells needs from whoever supervises the rollout servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from ray.actor import ActorHandle

from trainer_hooks.frameworks.servers.states import Place, ServerEvent


@dataclass(frozen=True)
class RolloutServer:
    """A server that receives the policy's weights.

    Attributes:
        handle: Its first actor, or None if it is out of service.
        gpu_offset: Its first GPU, counted from the first rollout GPU.
        has_failed: Whether it has no restart left, or has failed since it last served from one update to the next.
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
    """`incomplete`: a server is out of service. `needs_trainer`: generation waits for weights that no server has."""

    entries: Sequence[LogEntry] = ()
    incomplete: bool = False
    needs_trainer: bool = False


class ServerControl(Protocol):
    """All methods answer while a rollout is being generated, and can be called from several threads."""

    def roster(self) -> list[RolloutServer]:
        """Return all servers of the policy, including those that are out of service."""

    def report(self, received: int) -> ServerReport:
        """Return the state, and the log entries after the first `received` ones."""

    def follow_hardware(self, places: Mapping[int, Place]) -> None:
        """Say on which GPUs each server belongs."""

    def find_deaths(self) -> None:
        """Probe the servers now, in a way that does no harm to a paused one."""

    def drop(self, number: int, cause: str) -> None:
        """Stop a server that has failed a call, so that it is restarted."""

    def prepare_update(self, rollout_id: int, paused: bool, wait_for_all: bool) -> None:
        """Remove the dead servers from the roster and add the replacements that are ready. Call this before each try.

        Args:
            paused: Whether a failed try may have left servers paused.
            wait_for_all: Whether to wait for replacements even if another server is alive.

        Raises:
            NoLiveEngines: No server is alive, and none comes back.
        """

    def end_update(self, version: int) -> None:
        """Report that all servers in service hold `version`. New ones then get requests."""

    def begin_rescue(self) -> bool:
        """Return whether generation still needs a trainer. If so, it does not end before `end_rescue`."""

    def end_rescue(self, failure: str) -> None:
        """Let generation go on after a weight update, or fail with the cause `failure`."""
