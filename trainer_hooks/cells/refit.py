"""Weight updates (refits) in the built-in trainer: trainer cells send weights to rollout cells, and either may die."""

from __future__ import annotations

import itertools
import os
import time
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation
from megatron_rollout.runtime.threads import Threads
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.calls import finished_calls, outcome
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathKind, death_of, first_line
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.events.ledger import name_of

# Ranks have this many seconds to return after their transfer times out or is aborted.
GRACE_S = 3.0
#: A member of a refit's process group.
Member = Cell | RolloutCell
#: Remote calls by member and rank; a rollout cell's leader answers for all of its ranks.
Calls = dict[tuple[Member, int], Any]


@dataclass(frozen=True)
class PairResult:
    """The outcome of a refit for one rollout cell. `cause` is empty on success, and `seconds` covers the whole pair."""

    rollout_cell: int
    trainer_cell: int
    seconds: float
    cause: str = ""

    @property
    def ok(self) -> bool:
        return not self.cause


def pairing(rollout_cells: Iterable[int], live: Sequence[int], trainer_cells: int) -> dict[int, list[int]]:
    """Return {live trainer cell: the rollout cells that it refits}.

    Rollout cell j belongs to trainer cell j mod N or, if that one is dead, to the next live one. `live` must be
    sorted and not empty.
    """
    pairs: dict[int, list[int]] = {}
    for cell in sorted(rollout_cells):
        owner = live[bisect_left(live, cell % trainer_cells) % len(live)]
        pairs.setdefault(owner, []).append(cell)
    return pairs


def _errors(calls: Calls, deadline: float, abort: Callable[[Member, str], None]) -> list[tuple[Member, Exception]]:
    """Wait for the calls. At the first error or at the deadline, abort the others and give them `GRACE_S` to return."""
    waiting = {call: member for (member, _), call in calls.items()}
    errors: list[tuple[Member, Exception]] = []

    def receive(until: float) -> bool:
        done = finished_calls(list(waiting), until - time.monotonic()) if waiting else []
        answers = [(waiting.pop(call), outcome(call)) for call in done]
        errors.extend((member, answer) for member, answer in answers if isinstance(answer, Exception))
        return bool(done)

    while not errors and receive(deadline):
        pass
    if errors:
        abort(errors[0][0], first_line(errors[0][1]))
    elif waiting:
        abort(next(iter(waiting.values())), "it had not answered at the deadline")
    deadline = time.monotonic() + GRACE_S
    while receive(deadline):
        pass
    return errors + [(member, TimeoutError("it did not answer")) for member in waiting.values()]


@dataclass
class WeightSync:
    """Sends new weights from the trainer cells to their rollout cells in parallel, within `timeouts.refit_s`.

    A pair is one trainer cell and the rollout cells that it updates. A failed transfer kills no cell. It is aborted on
    every rank of the pair, and the next update forms a new process group.

    Attributes:
        transport: See `refit.transports`. Colocated cells do not use it.
        options: Arguments of the transport. Each trainer cell gets its own subdirectory of `directory`.
    """

    group: TrainGroup
    generation: Generation
    transport: str = "reshard"
    options: Mapping[str, Any] = field(default_factory=dict)
    _colocated_groups: int = 0  # A failed refit needs a new process group.
    #: The name and members of each trainer cell's reusable process group.
    _groups: dict[int, tuple[str, list[Member]]] = field(default_factory=dict)
    #: Group names are never reused.
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def sync(self, version: int, only: Sequence[int] | None = None) -> list[PairResult]:
        """Send `version` to all running rollout cells, or to those in `only`, and return one result per cell.

        Raises ValueError if the version is older than the latest, and NoLiveCells if no trainer cell is alive.
        """
        self.generation.next_version(version)
        cells = {i: cell for i, cell in sorted(self.generation.cells.items()) if only is None or i in only}
        if not cells:
            return []
        if self.generation.config.colocate:
            return self._colocated(version, cells)
        live = {cell.index: cell for cell in self.group.live}
        if not live:
            raise NoLiveCells("no trainer cell holds the weights, so the servers cannot be updated")
        pairs = pairing(cells, sorted(live), len(self.group.cells))
        deadline = time.monotonic() + self.group.timeouts.refit_s

        def refit(trainer: int) -> list[PairResult]:
            return self._pair(live[trainer], [cells[index] for index in pairs[trainer]], version, deadline)

        with Threads(len(pairs)) as pool:
            return [result for results in pool.map(refit, pairs) for result in results]

    def _pair(self, trainer: Cell, targets: Sequence[RolloutCell], version: int, deadline: float) -> list[PairResult]:
        """Refit the rollout cells of one trainer cell, reusing their process group if it is intact."""
        began = time.monotonic()
        members: list[Member] = [trainer, *targets]
        name, joined = self._groups.pop(trainer.index, ("", []))

        def free(failed: Member, cause: str) -> None:
            side = "trainer" if failed is trainer else "rollout"
            for member in members:
                for actor in member.actors:
                    actor.abort_refit.remote(name, f"{name_of((side, failed.index))}: {cause}")

        def errors_of(calls: Calls) -> dict[Member, Exception]:
            errors: dict[Member, Exception] = {}
            for member, error in _errors(calls, deadline, free):
                errors.setdefault(member, error)
                self._report_death(member, error)
            return errors

        errors: dict[Member, Exception] = {}
        if joined != members:
            name = f"refit-{next(self._numbers)}-trainer-{trainer.index}"
            errors = errors_of(self._joins(name, trainer, targets, deadline))
            if errors:  # Without the group, every target fails.
                errors = dict.fromkeys(targets, next(iter(errors.values())))
        if not errors:
            errors = errors_of(self._transfers(trainer, targets, version, deadline))
        if not errors:
            self._groups[trainer.index] = name, members
        seconds = time.monotonic() - began
        return [self._end(target, trainer.index, seconds, errors.get(target), version) for target in targets]

    def _report_death(self, cell: Member, error: BaseException) -> None:
        """Report an exited process at once, so that the retry avoids it. Timeouts are left to the heartbeats."""
        cause = death_of(error)
        if cause is None or cause.kind is DeathKind.HANG:
            return
        if isinstance(cell, Cell):
            self.group.mark_dead(cell, cause)
        else:
            self.generation.dispatcher.cell_died(cell, str(cause))

    def _end(
        self, cell: RolloutCell, trainer: int, seconds: float, error: Exception | None, version: int
    ) -> PairResult:
        """Record a rollout cell's weight update as finished or failed.

        The cell takes requests only after a complete one.
        """
        cause = "" if error is None else first_line(error)
        if error is None:
            self.generation.refitted(cell, version)
        else:
            self.generation.refit_failed(cell, cause, version=version)
        return PairResult(cell.index, trainer, seconds, cause)

    def _joins(self, name: str, trainer: Cell, targets: Sequence[RolloutCell], deadline: float) -> Calls:
        """Start forming the process group, with the trainer's ranks before those of the rollout cells."""
        left = deadline - time.monotonic()
        host, port = self.group.store.rsplit(":", 1)
        group: dict[str, Any] = dict(
            host=host.strip("[]"),
            port=int(port),
            name=name,
            world_size=len(trainer.actors) + sum(len(target.actors) for target in targets),
            source_ranks=len(trainer.actors),
            timeout_s=left,
            **self.options,
        )
        if "directory" in group:
            group["directory"] = os.path.join(group["directory"], f"trainer-{trainer.index}")
        calls: Calls = {}
        first = 0
        for target in targets:
            calls[target, 0] = target.call_async(
                "join_refit_group",
                deadline_s=left + GRACE_S,
                generation_rank=first,
                group=group,
                transport=self.transport,
            )
            first += len(target.actors)
        for rank, actor in enumerate(trainer.actors):
            calls[trainer, rank] = actor.join_refit_group.remote(self.transport, rank=rank, **group)
        return calls

    def _transfers(self, trainer: Cell, targets: Sequence[RolloutCell], version: int, deadline: float) -> Calls:
        """Start the transfer, receivers first, so that they pause while the senders finish earlier work."""
        left = deadline - time.monotonic()
        calls: Calls = {}
        for target in targets:
            calls[target, 0] = target.call_async("refit", deadline_s=left + GRACE_S, version=version, within_s=left)
        for rank, actor in enumerate(trainer.actors):
            calls[trainer, rank] = actor.send_weights.remote(version=version, within_s=left)
        return calls

    def _colocated(self, version: int, cells: Mapping[int, RolloutCell]) -> list[PairResult]:
        """Refit each cell in place. With a dedicated rollout model, offload the trainer's weights afterward."""
        began, second_model = time.monotonic(), self.generation.config.dedicated_model
        errors = self._on_trainers("onload_weights", cells) if second_model else {}
        left = began + self.group.timeouts.refit_s - time.monotonic()
        answers = self.generation.call_all(
            "refit_colocated",
            cells=[index for index in cells if index not in errors],
            deadline_s=left + GRACE_S,
            version=version,
            name=f"colocated-{self._colocated_groups}",
            within_s=left,
        )
        missed = {index: answer for index, answer in answers.items() if isinstance(answer, Exception)}
        self._colocated_groups += bool(missed)
        if second_model:
            errors |= self._on_trainers("offload_weights", answers.keys() - missed.keys())
        errors |= missed
        for index, error in errors.items():
            self._report_death(cells[index], error.__cause__ or error)
        seconds = time.monotonic() - began
        with Threads(len(cells)) as pool:
            ends = {i: pool.submit(self._end, cell, i, seconds, errors.get(i), version) for i, cell in cells.items()}
        return [end.result() for end in ends.values()]

    def _on_trainers(self, method: str, cells: Collection[int]) -> dict[int, Exception]:
        """Call `method` on all ranks of these trainer cells, and return the errors by cell."""
        chosen = [cell for cell in self.group.live if cell.index in cells]
        limit = self.group.timeouts.refit_s
        return self.group.by_cell(chosen, lambda _, actor: getattr(actor, method).remote(), limit)[1]
