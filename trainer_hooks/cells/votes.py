"""Read from the ranks' votes on a step which cells have failed, and how."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

from trainer_hooks.cells.quorum import Step, Vote
from trainer_hooks.cells.retries import Outcome
from trainer_hooks.cells.supervision.calls import blame
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.diagnosis import Diagnosis
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind


class Discard(NamedTuple):
    """A discarded attempt: its first objection, and by cell the votes, the objections and the samples."""

    cause: str
    votes: Mapping[Cell, list[Vote]]
    causes: Mapping[int, str]
    samples: Mapping[int, Sequence[Any]]

    def death_of(self, cell: Cell) -> DeathCause:
        return blame(DeathKind.EXCEPTION, self.causes[cell.index], dict(enumerate(self.votes[cell])))


def first_diagnosis(votes: Mapping[Cell, list[Vote]], causes: Mapping[int, str]) -> Diagnosis:
    """Return what the votes of the cell that has objected first say about the cause. `causes` is in that order."""
    by_index = {cell.index: cell_votes for cell, cell_votes in votes.items()}
    first = by_index[next(iter(causes))]
    return blame(DeathKind.EXCEPTION, "", dict(enumerate(first))).diagnosis


def is_own_failure(vote: Vote) -> bool:
    """Return whether a rank votes against a step because of its own failure.

    A failure of the cross-cell link does not count, because all cells report that.
    """
    return bool(vote.cause) and not vote.link_failed


def first_to_fail(votes: Sequence[Vote]) -> list[int]:
    """Return the ranks of a cell whose own gradients are not finite, or else those that have failed by themselves."""
    signs = [(vote.nonfinite, is_own_failure(vote)) for vote in votes]
    return [rank for rank, sign in enumerate(signs) if sign == max(signs)]


def cells_not_finite(votes: Mapping[Cell, list[Vote]]) -> list[int]:
    """Return the cells whose own gradients are not finite."""
    return [cell.index for cell, cell_votes in votes.items() if any(vote.nonfinite for vote in cell_votes)]


def outcomes_of(step: Step, votes: Mapping[Cell, list[Vote]]) -> dict[int, Outcome]:
    """Return how each cell's attempt has ended."""
    not_finite = cells_not_finite(votes)
    outcomes = {}
    for cell, cell_votes in votes.items():
        errors = [vote for vote in cell_votes if vote.objection(step.position) and not vote.link_failed]
        if not_finite:  # The all-reduce has spread the NaNs, so every rank that reached the vote objects.
            errors = [vote for vote in errors if vote.position != step.position]
        if cell.index in not_finite:
            outcomes[cell.index] = Outcome.NOT_FINITE
        elif any(not vote.diagnosis.may_be_gpu for vote in errors):
            outcomes[cell.index] = Outcome.OUT_OF_MEMORY
        elif errors:
            outcomes[cell.index] = Outcome.RAISED
        elif all(vote.position == step.position for vote in cell_votes):
            outcomes[cell.index] = Outcome.FINISHED
        else:
            outcomes[cell.index] = Outcome.STOPPED
    return outcomes


def diverged[K](fingerprints: Mapping[K, Hashable]) -> list[K]:
    """Return the cells whose weight fingerprint differs from the majority's. In a tie, the first cell is trusted."""
    counts = Counter(fingerprints.values())
    trusted = max(counts, key=counts.__getitem__, default=None)
    return [cell for cell, fingerprint in fingerprints.items() if fingerprint != trusted]
