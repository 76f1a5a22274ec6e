"""One rollout cell as its owner sees it: a few Ray actors, one of which (the leader) takes the requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from megatron_rollout.ray_utils import kill_actors, start_actors
from megatron_rollout.types import GenerationOutput, GenerationRequest, Item, RolloutSpec

#: The actors of a cell, by its index; rank 0 is the leader.
MakeActors = Callable[[int], Sequence[Any]]


class CellDead(RuntimeError):
    """The cell's leader is gone or does not answer; the message names the cell and why."""


class RolloutCell:
    """`index`: among the rollout cells. `actors`: one handle a rank, rank 0 the leader.

    A replacement is another object, so that what is said of these processes is never taken for news of its own. version:
    of the run's weights that they hold, None if they lack them, for `reason`. url: where the leader serves HTTP, if it does.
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
        """Build the cell's world, models and engines. Raises as `start_actors`. seed: of the run."""
        options: dict[str, Any] = dict(cell=self.index, timeout_s=timeout_s, seed=seed + self.index)
        self.pids = start_actors(self.actors, lambda a: a.start_rollout.remote(spec, **options), timeout_s=timeout_s)

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        """Hand samples to the leader; does not wait."""
        self.leader.submit.remote(requests, stream)

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Item]:
        """What came since the last call. Raises CellDead if the leader is gone or silent for `timeout_s`."""
        return self._ask(self.leader.collect.remote(max_wait_s), timeout_s)

    def call(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """Execute a command on every rank; returns the leader's result."""
        return self._ask(self.call_async(command, deadline_s=deadline_s, **arguments), deadline_s + 5)

    def call_async(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """As `call`, as a Ray reference: the way to have several cells at it at once."""
        return self.leader.call.remote(command, deadline_s, **arguments)

    def abort(self, request_ids: list[str] | None = None) -> None:
        self.leader.abort.remote(request_ids)

    def captured(self, timeout_s: float) -> list[GenerationOutput]:
        """What was served over HTTP since the last call."""
        return self._ask(self.leader.captured.remote(), timeout_s)

    def _ask(self, reference: Any, timeout_s: float) -> Any:
        import ray

        try:
            return ray.get(reference, timeout=timeout_s)
        except ray.exceptions.GetTimeoutError as error:
            raise CellDead(f"rollout cell {self.index} did not answer within {timeout_s} s") from error
        except ray.exceptions.RayActorError as error:
            cause = str(error).strip().partition("\n")[0] or type(error).__name__
            raise CellDead(f"rollout cell {self.index} died: {cause}") from error

    def kill(self, timeout_s: float = 10.0) -> None:
        """SIGKILL every rank and wait until they are gone (a process that was only stopped is gone too, then)."""
        kill_actors(self.actors, self.pids, timeout_s)
