"""The interface through which the driver of a run with trainer cells talks to the rollout servers' supervisor."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from ray.actor import ActorHandle

from trainer_hooks.frameworks.slime.servers.states import ServerEvent, ServerSlots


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


class ServerControl(Protocol):
    """The driver's interface to the server supervisor.

    All methods answer even while a rollout is being generated, and can be called from several threads.
    """

    def roster(self) -> list[RolloutServer]:
        """Return all servers of the policy, including those that are out of service."""

    def report(self, received: int) -> ServerReport:
        """Return the servers' state, and the log entries that follow the first `received` ones."""

    def follow_hardware(self, places: Mapping[int, ServerSlots]) -> None:
        """Tell the supervisor on which GPUs each server should run, by server number."""

    def find_deaths(self) -> None:
        """Check now which servers are dead, with a probe that is safe for a paused server."""

    def drop(self, number: int, cause: str) -> None:
        """Stop a server that has failed a call, so that it is restarted."""

    def prepare_update(self, rollout_id: int, wait_for_all: bool) -> None:
        """Remove the dead servers from the roster, and add the replacements that are ready.

        Call this before each attempt at a weight update. With `wait_for_all`, it waits for the replacements even if
        another server is alive.

        Raises:
            NoLiveEngines: No server is alive, and none comes back.
        """

    def end_update(self, version: int) -> None:
        """Report that all servers in service hold weight `version`. Replacement servers then start to get requests."""

    def begin_rescue(self) -> bool:
        """Begin an emergency weight update, and return True, if generation is still waiting for a trainer's weights.

        The current rollout or evaluation then does not return until `end_rescue` is called.
        """

    def end_rescue(self, failure: str) -> None:
        """End an emergency weight update. Generation continues if `failure` is "", and otherwise fails with that cause."""
