"""Attach to an error the rank that raised it, so that the cause of a cell's death can name the GPU."""

from __future__ import annotations

from collections.abc import Sequence

from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, death_of, first_line, is_interrupted


def note_rank(error: BaseException, rank: int) -> None:
    """Store on the exception which rank of a cell raised it. `rank_of` reads it back."""
    vars(error)["_cell_rank"] = rank


def rank_of(error: BaseException) -> int | None:
    """Return the rank that `note_rank` has recorded, if any."""
    return vars(error).get("_cell_rank")


def first_error(answers: Sequence[object]) -> Exception | None:
    """Return the most informative exception among the answers of a cell's ranks, or None if there is no exception.

    An error that a rank raised itself is preferred to a death or a broken connection, and a confirmed GPU fault to any
    other error. The rank is stored on the exception with `note_rank`.
    """
    raised = {rank: answer for rank, answer in enumerate(answers) if isinstance(answer, Exception)}
    if not raised:
        return None
    raising_ranks = [rank for rank, error in raised.items() if not (is_interrupted(error) or death_of(error))]
    rank = max(raising_ranks or raised, key=lambda rank: diagnose(raised[rank]).proves_gpu_faulty)
    note_rank(raised[rank], rank)
    return raised[rank]


def death_by(kind: DeathKind, error: BaseException, detail: str = "") -> DeathCause:
    """Build the `DeathCause` of a cell that died of an exception. `detail` defaults to the exception's first line."""
    diagnosis = diagnose(error)
    rank = rank_of(error) if diagnosis.needs_new_process else None  # Other errors may be any rank's.
    return DeathCause(kind, detail or first_line(error), diagnosis, rank, seen_in=rank_of(error))
