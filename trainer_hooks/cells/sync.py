"""Rollout cells that may die, and their refits. A replacement, or a cell that missed a refit, serves nothing until a
later refit succeeds."""

from __future__ import annotations

import itertools
import os
import time
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation
from megatron_rollout.threads import Threads
from trainer_hooks.cells.fleet import Cell
from trainer_hooks.cells.health import DeathKind, answers_of, death_of, first_line
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.train_group import TrainGroup

#: How long ranks may take to come back after their transfer's deadline, or after it was aborted.
GRACE_S = 3.0
#: Of a refit's group: the trainer cell, or one of its rollout cells.
Member = Cell | RolloutCell
#: Remote calls by member and rank; a rollout cell's leader answers for all of its ranks.
Calls = dict[tuple[Member, int], Any]


@dataclass(frozen=True)
class PairResult:
    """What became of one rollout cell in a refit. cause: "" if it serves the version now. seconds: of the whole
    pair."""

    rollout_cell: int
    trainer_cell: int
    seconds: float
    cause: str = ""

    @property
    def ok(self) -> bool:
        return not self.cause


def pairing(rollout_cells: Iterable[int], live: Sequence[int], trainer_cells: int) -> dict[int, list[int]]:
    """{live trainer cell: rollout cells that it refits}. Rollout cell j belongs to trainer cell j mod N; where that one
    is dead, to the next live index (cyclic). live: at least one, ascending."""
    pairs: dict[int, list[int]] = {}
    for cell in sorted(rollout_cells):
        owner = live[bisect_left(live, cell % trainer_cells) % len(live)]
        pairs.setdefault(owner, []).append(cell)
    return pairs


@dataclass
class WeightSync:
    """Refits the rollout cells from the trainer cells, every pair in parallel, within `timeouts.refit_s` of `group` from a
    sync's begin until every transfer is complete or has been aborted.

    A failed transfer makes nobody dead. At the first failure in a pair its transfer is aborted on every rank of the
    pair, so that nobody waits for a peer that is gone; the next sync forms its group anew, under another name.

    transport: between separate processes, see `refit.transports`. options: more arguments of its class; in a
        `directory`, each trainer cell has one of its own.
    """

    group: TrainGroup
    generation: Generation
    transport: str = "reshard"
    options: Mapping[str, Any] = field(default_factory=dict)
    _colocated_groups: int = 0  # a failed refit costs its group
    #: {trainer cell: the group that it can use again, by name, and its members}
    _groups: dict[int, tuple[str, list[Member]]] = field(default_factory=dict)
    #: a group's name is used once, whatever became of it
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def sync(self, version: int, only: Sequence[int] | None = None) -> list[PairResult]:
        """Bring `version` into every rollout cell that is there (or those of `only`); one result a cell.

        Raises ValueError for a version below the newest, NoLiveCells: no trainer cell holds the weights.
        """
        self.generation.next_version(version)
        cells = {i: cell for i, cell in sorted(self.generation.cells.items()) if only is None or i in only}
        if not cells:
            return []
        if self.generation.config.colocate:
            return self._colocated(version, cells)
        live = {cell.index: cell for cell in self.group.live}
        if not live:
            raise NoLiveCells("no trainer cell holds the weights: there is nothing to refit from")
        pairs = pairing(cells, sorted(live), len(self.group.cells))
        deadline = time.monotonic() + self.group.timeouts.refit_s

        def refit(trainer: int) -> list[PairResult]:
            return self._pair(live[trainer], [cells[index] for index in pairs[trainer]], version, deadline)

        with Threads(len(pairs)) as pool:
            return [result for results in pool.map(refit, pairs) for result in results]

    # -- one pair -----------------------------------------------------------------------------------------------

    def _pair(self, trainer: Cell, targets: Sequence[RolloutCell], version: int, deadline: float) -> list[PairResult]:
        """One trainer cell and its rollout cells. They keep their group while they are the same processes and nothing
        fails."""
        began = time.monotonic()
        members: list[Member] = [trainer, *targets]
        name, joined = self._groups.pop(trainer.index, ("", []))

        def free(failed: tuple[Member, int], cause: str) -> None:
            side = "trainer" if failed[0] is trainer else "rollout"
            for member in members:
                for actor in member.actors:
                    actor.abort_refit.remote(name, f"{side} cell {failed[0].index}: {cause}")

        def errors_of(calls: Calls) -> dict[Member, Exception]:
            errors: dict[Member, Exception] = {}
            for (cell, _), answer in answers_of(calls, deadline, free, grace_s=GRACE_S).items():
                if isinstance(answer, Exception):
                    errors.setdefault(cell, answer)
                    self._report_death(cell, answer)
            return errors

        errors: dict[Member, Exception] = {}
        if joined != members:
            name = f"refit-{next(self._numbers)}-trainer-{trainer.index}"
            errors = errors_of(self._joins(name, trainer, targets, deadline))
            if errors:  # no group, no weights for anybody
                errors = dict.fromkeys(targets, next(iter(errors.values())))
        if not errors:
            errors = errors_of(self._transfers(trainer, targets, version, deadline))
        if not errors:
            self._groups[trainer.index] = name, members
        seconds = time.monotonic() - began
        return [self._end(target, trainer.index, seconds, errors.get(target), version) for target in targets]

    def _report_death(self, cell: Member, error: Exception) -> None:
        """A process that turned out to be gone is said so here and now: the next try takes another one. One that did
        not answer is left to whoever watches it."""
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
        """Only a completed refit lets a cell take requests (again)."""
        cause = "" if error is None else first_line(error)
        if error is None:
            self.generation.refitted(cell, version)
        else:
            self.generation.refit_failed(cell, cause, version=version)
        return PairResult(cell.index, trainer, seconds, cause)

    def _joins(self, name: str, trainer: Cell, targets: Sequence[RolloutCell], deadline: float) -> Calls:
        """The group's ranks are the trainer's, then those of the rollout cells in their order."""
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
        """Destinations first: they suspend and wait for their sources, which may still be at something else."""
        left = deadline - time.monotonic()
        calls: Calls = {}
        for target in targets:
            calls[target, 0] = target.call_async("refit", deadline_s=left + GRACE_S, version=version, within_s=left)
        for rank, actor in enumerate(trainer.actors):
            calls[trainer, rank] = actor.send_weights.remote(version=version, within_s=left)
        return calls

    # -- colocated ----------------------------------------------------------------------------------------------

    def _colocated(self, version: int, cells: Mapping[int, RolloutCell]) -> list[PairResult]:
        """Trainer cell i is rollout cell i. Where it generates with a second model, the trainer's weights leave the device
        until the next training."""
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
        seconds = time.monotonic() - began
        with Threads(len(cells)) as pool:
            ends = {i: pool.submit(self._end, cell, i, seconds, errors.get(i), version) for i, cell in cells.items()}
        return [end.result() for end in ends.values()]

    def _on_trainers(self, method: str, cells: Collection[int]) -> dict[int, Exception]:
        """Call `method` on all ranks of these trainer cells: {cell: error} of those that failed."""
        chosen = [cell for cell in self.group.live if cell.index in cells]
        limit = self.group.timeouts.refit_s
        return self.group.by_cell(chosen, lambda _, actor: getattr(actor, method).remote(), limit)[1]
