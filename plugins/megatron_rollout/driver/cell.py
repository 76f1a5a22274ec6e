"""The driver's handle to one rollout cell: a group of Ray actors whose leader accepts the requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from megatron_rollout.runtime.ray_utils import kill_actors, ray, start_actors
from megatron_rollout.types import GenerationOutput, GenerationRequest, Item, RolloutSpec

#: Returns the actors for a cell index, with the leader (rank 0) first.
MakeActors = Callable[[int], Sequence[Any]]


class CellDead(RuntimeError):
    """The cell's leader has died or does not respond. The message names the cell and the cause."""


class RolloutCell:
    """One incarnation of a rollout cell. A replacement gets a new handle, so that late results can be told apart.

    Attributes:
        actors: One Ray actor per rank, with the leader first.
        pids: The pids of the ranks on the driver's machine.
        version: The cell's weight version, or None if it lacks the current weights.
        reason: Why `version` is None.
        url: The base URL of the leader's HTTP server, if it has one.
    """

    def __init__(self, index: int, actors: Sequence[Any]) -> None:
        self.index = index
        self.actors = list(actors)
        self.pids: list[int] = []
        self.version: int | None = None
        self.reason = "without weights"
        self.url = ""

    @property
    def leader(self) -> Any:
        return self.actors[0]

    def start(self, spec: RolloutSpec, *, timeout_s: float, seed: int = 1) -> None:
        """Build the cell's process groups, model and engine. The cell's seed is `seed` plus its index."""
        options: dict[str, Any] = dict(cell=self.index, timeout_s=timeout_s, seed=seed + self.index)
        self.pids = start_actors(self.actors, lambda a: a.start_rollout.remote(spec, **options), timeout_s=timeout_s)

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        """Send requests to the leader without blocking."""
        self.leader.submit.remote(requests, stream)

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Item]:
        """Return the results since the last call. Raise CellDead if the leader does not respond in `timeout_s`."""
        return self._ask(self.leader.collect.remote(max_wait_s), timeout_s)

    def call(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """Run a command on every rank, and return the leader's result."""
        return self._ask(self.call_async(command, deadline_s=deadline_s, **arguments), deadline_s + 5)

    def call_async(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """Start a command on every rank, and immediately return a Ray reference to the leader's result."""
        return self.leader.call.remote(command, deadline_s, **arguments)

    def abort(self, request_ids: list[str] | None = None) -> None:
        """Abort the given requests, or all of them for None, without blocking."""
        self.leader.abort.remote(request_ids)

    def captured(self, timeout_s: float, media: bool = False) -> list[GenerationOutput]:
        """Return the outputs that were served over HTTP since the last call."""
        return self._ask(self.leader.captured.remote(media), timeout_s)

    def _ask(self, reference: Any, timeout_s: float) -> Any:
        try:
            return ray.get(reference, timeout=timeout_s)
        except ray.exceptions.GetTimeoutError as error:
            raise CellDead(f"server {self.index} did not answer within {timeout_s} s") from error
        except ray.exceptions.RayActorError as error:
            cause = str(error).strip().partition("\n")[0] or type(error).__name__
            raise CellDead(f"server {self.index} died: {cause}") from error

    def kill(self, timeout_s: float = 10.0) -> None:
        """Kill every rank, including stopped ones, and wait until they have exited."""
        kill_actors(self.actors, self.pids, timeout_s)
