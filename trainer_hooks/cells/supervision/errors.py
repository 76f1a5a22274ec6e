"""Keep a rank's number with its error on the way to a cause of death, because only both together name a GPU."""

from __future__ import annotations

from collections.abc import Sequence

from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, death_of, first_line, is_interrupted


def note_rank(error: BaseException, rank: int) -> None:
    """Record which rank of a cell has raised an error, for those who see only the error."""
    vars(error)["_cell_rank"] = rank


def rank_of(error: BaseException) -> int | None:
    """Return the rank that `note_rank` has recorded, if any."""
    return vars(error).get("_cell_rank")


def first_error(answers: Sequence[object]) -> Exception | None:
    """Return the error among a cell's answers by rank that best explains the others, with its rank noted."""
    raised = {rank: answer for rank, answer in enumerate(answers) if isinstance(answer, Exception)}
    if not raised:
        return None
    own = [rank for rank, error in raised.items() if not (is_interrupted(error) or death_of(error))]
    rank = max(own or raised, key=lambda rank: diagnose(raised[rank]).proves_gpu_faulty)
    note_rank(raised[rank], rank)
    return raised[rank]


def death_by(kind: DeathKind, error: BaseException, detail: str = "") -> DeathCause:
    """Return the cause of a death that an error has brought about. `detail` defaults to the error's first line."""
    diagnosis = diagnose(error)
    rank = rank_of(error) if diagnosis.needs_new_process else None  # Other errors may be any rank's.
    return DeathCause(kind, detail or first_line(error), diagnosis, rank, seen_in=rank_of(error))
