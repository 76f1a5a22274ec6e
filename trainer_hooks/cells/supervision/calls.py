"""Wait for remote calls to many cells on one thread, and detect the cells that die or hang meanwhile."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from megatron_rollout.runtime.ray_utils import get, ray
from megatron_rollout.runtime.threads import Threads
from trainer_hooks.cells.quorum import Vote
from trainer_hooks.cells.supervision.diagnosis import Diagnosis, diagnose
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import (
    DeathCause,
    DeathKind,
    death_of,
    first_line,
    is_interrupted,
    is_link_error,
)
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout, Stopwatch

#: Seconds after a rank's exception at which the unfinished ranks of its cell count as blocked.
_GRACE_S = 10.0
#: The timeout in seconds for fetching the result of a finished call.
_FETCH_S = 60.0
#: Seconds per pending call for which replies are batched, because each `ray.wait` takes time for every pending call.
_BATCH_S = 1e-4
#: Seconds to wait before repeating a call whose connection broke. The repeats end when heartbeats declare the cell
#: dead.
REPEAT_S = 0.5
#: How many times a wait polls within the margin of its adaptive timeout.
_POLLS = 24

#: Starts a remote call, given (cell, actor of one of its ranks).
Call = Callable[[Cell, Any], Any]
#: Receives the first failure in a cell and its cause.
Failed = Callable[[Cell, str], None]
#: A cell's pending calls by rank. The key None marks a call that returns {rank: answer} for several ranks.
Requests = Mapping[int | None, Any]


def collect(
    cells: Sequence[Cell],
    request: Callable[[Cell], Requests],
    timeout_s: float,
    *,
    failed: Failed,
    died: Callable[[Cell, DeathCause], None],
    objection: Callable[[Any], str] = lambda answer: "",
    request_rest: Callable[[Cell], Requests] = lambda cell: {},
    repeat: bool = False,
) -> dict[Cell, list[Any]]:
    """Start `request(cell)` for all cells, and return each rank's result or exception.

    Args:
        timeout_s: Counts from the call, or from the latest progress of any of the cells.
        failed: Called as soon as the first rank of a cell fails, or at the timeout, to unblock the other ranks.
        died: Called if a rank has died, or stays blocked after another one failed. It runs on its own thread, because
            killing a cell takes time, and has finished when this function returns.
        objection: Returns why a result counts as a failure, or "".
        request_rest: Called when all calls to a cell have returned without an answer from each of its ranks.
        repeat: The request is idempotent, so start it again if its connection breaks.
    """
    deadline = time.monotonic() + timeout_s
    replies = [_Replies(cell, dict(request(cell)), deadline, failed, objection) for cell in cells]
    waiting, kills = replies, []
    with Threads(max(1, len(cells))) as pool:  # It starts a thread only for a death.
        while waiting:
            now = time.monotonic()  # A reply that arrives while the driver is busy below is not overdue.
            owners = {
                call: (cell_replies, rank) for cell_replies in waiting for rank, call in cell_replies.pending.items()
            }
            for call in finished_calls(list(owners), min(cell_replies.until for cell_replies in waiting) - now):
                cell_replies, rank = owners[call]
                reply = outcome(cell_replies.pending.pop(rank))
                if repeat and is_interrupted(reply) and now < cell_replies.until:
                    time.sleep(REPEAT_S)
                    cell_replies.pending[rank] = request(cell_replies.cell)[rank]
                else:
                    cell_replies.receive(rank, reply)
            for cell_replies in waiting:
                if now >= cell_replies.until and not cell_replies.in_grace:
                    moves = [cell.heartbeat.moved_at for cell in cells if cell.heartbeat is not None]
                    cell_replies.until = max(cell_replies.until, max(moves, default=-math.inf) + timeout_s)
                if cell_replies.missing and not cell_replies.pending:
                    cell_replies.pending.update(request_rest(cell_replies.cell))
                elif cell_replies.missing and now >= cell_replies.until:
                    cell_replies.expire()
                if cell_replies.death is not None:
                    kills.append(pool.submit(died, cell_replies.cell, cell_replies.death))
            waiting = [cell_replies for cell_replies in waiting if cell_replies.missing]
    for kill in kills:
        kill.result()
    return {
        cell_replies.cell: [cell_replies.answers[rank] for rank in sorted(cell_replies.answers)]
        for cell_replies in replies
    }


def blame(kind: DeathKind, detail: str, answers: Mapping[int, Any]) -> DeathCause:
    """Build the `DeathCause` of a cell from its ranks' votes or errors, which `answers` holds by rank.

    The cause gets the most serious diagnosis among them, such as a faulty GPU, and the rank that it came from.
    """
    diagnoses = {rank: answer.diagnosis for rank, answer in answers.items() if isinstance(answer, Vote)}
    diagnoses |= {rank: diagnose(answer) for rank, answer in answers.items() if isinstance(answer, Exception)}
    # Once a rank has run out of memory, its peers may fail in any way.
    severity = {
        rank: (diagnosis.proves_gpu_faulty, not diagnosis.may_be_gpu, diagnosis.needs_new_process)
        for rank, diagnosis in diagnoses.items()
    }
    rank = max(severity, key=severity.__getitem__, default=0)
    if any(severity.get(rank, ())):
        return DeathCause(kind, detail, diagnoses[rank], rank, seen_in=rank)
    failed = (rank for rank in diagnoses if isinstance(answers[rank], Exception) or answers[rank].cause)
    first = next(failed, None)
    return DeathCause(kind, detail, Diagnosis() if first is None else diagnoses[first], seen_in=first)


def finished_calls(calls: list[Any], timeout_s: float) -> list[Any]:
    """Wait until at least one of the Ray calls has finished, and return all finished ones. On timeout, return []."""
    done, pending = ray.wait(calls, num_returns=1, timeout=max(0.0, timeout_s))
    if done and pending:
        done += ray.wait(pending, num_returns=len(pending), timeout=_BATCH_S * len(pending))[0]
    return list(done)


def failed_calls[K](calls: Mapping[K, Any], limit: AdaptiveTimeout) -> Iterator[tuple[K, Exception]]:
    """Wait for one call to each of several servers, and yield the key and error of each call that fails or times out.

    `limit` is an adaptive timeout, which learns from the answers. Until the first of several servers answers, they may
    all be slow for a common reason, so the longest timeout applies.
    """
    pending = {call: key for key, call in calls.items()}
    limit_s = limit.seconds() if len(calls) == 1 else limit.longest_s
    is_measured = limit.slowest_s < math.inf
    poll_s = min(limit.margin_s, limit.longest_s) / _POLLS
    waited = Stopwatch(poll_s)
    while pending and waited.read() < limit_s:
        for call in finished_calls(list(pending), poll_s):
            key = pending.pop(call)
            if isinstance(answer := outcome(call), Exception):
                yield key, answer
                continue
            limit.observe(waited.read())
            if is_measured:
                limit_s = limit.seconds()
    for key in pending.values():
        yield key, TimeoutError(f"it did not answer within {limit_s:.0f} s")


def outcome(call: Any) -> Any:
    """Return the result of a finished call, or the exception that it raised."""
    try:
        return get([call], _FETCH_S)[0]
    except Exception as error:  # The caller distinguishes remote errors from deaths.
        return error


@dataclass
class _Replies:
    """One cell's pending calls and answers. If a rank dies, its error also becomes the answer of all missing ranks."""

    cell: Cell
    pending: dict[int | None, Any]
    until: float
    failed: Failed
    objection: Callable[[Any], str]
    answers: dict[int, Any] = field(default_factory=dict)
    cause: str = ""
    in_grace: bool = False
    death: DeathCause | None = None

    @property
    def missing(self) -> list[int]:
        return [rank for rank in range(len(self.cell.actors)) if rank not in self.answers]

    def receive(self, rank: int | None, reply: Any) -> None:
        if rank is not None:
            reply = {rank: reply}
        elif isinstance(reply, Exception):  # Rank 0 relayed this call, so if it reports a death, rank 0 has died.
            reply = dict.fromkeys([0, *self.missing] if death_of(reply) else self.missing, reply)
        for number, answer in reply.items():
            self._record(number, answer)

    def expire(self) -> None:
        if not self.in_grace:
            self._fail(self.missing[0], "it had not answered at the deadline", strands_peers=True)
        elif self._may_be_late():
            self.until = time.monotonic() + _GRACE_S
        else:
            self._record(self.missing[0], TimeoutError("it did not answer"))

    def _may_be_late(self) -> bool:
        """Return whether the cell should get more time because its missing rank may be late instead of blocked.

        A rank that is blocked in a collective still answers a ping. A rank that does not answer is left to the
        heartbeats.
        """
        if not self.cell.alive or self.cell.heartbeat is None:
            return False
        is_silent = not finished_calls([self.cell.actors[self.missing[0]].beat.remote()], REPEAT_S)
        return is_silent or bool(finished_calls(list(self.pending.values()), 0.0))

    def _record(self, rank: int, answer: Any) -> None:
        self.answers[rank] = answer
        death: DeathCause | None
        if isinstance(answer, DeathCause):  # The cell's first rank has seen another one die.
            cause, death = answer.detail, answer
        elif isinstance(answer, Exception):
            cause, death = first_line(answer), death_of(answer)
        else:
            cause, death = self.objection(answer), None
        if cause:
            self._fail(rank, cause, strands_peers=_strands_peers(answer))
        if death is not None and self.death is None:
            is_stranded = death.kind is DeathKind.HANG
            death = replace(death, seen_in=rank)
            self.death = blame(DeathKind.EXCEPTION, self.cause, self.answers) if is_stranded else death
            self.answers.update(dict.fromkeys(self.missing, answer))

    def _fail(self, rank: int, cause: str, *, strands_peers: bool) -> None:
        if not self.cause:
            self.cause = f"rank {rank}: {cause}" if len(self.cell.actors) > 1 else cause
            self.failed(self.cell, self.cause)
        if strands_peers and not self.in_grace:
            self.in_grace, self.until = True, time.monotonic() + _GRACE_S


def _strands_peers(answer: Any) -> bool:
    """Return whether a rank's failure can leave the other ranks of its cell blocked in a collective.

    A rank that votes on a step has passed all collectives of its cell, and a `GroupError` concerns only other cells.
    Its peers may then be arbitrarily late, as pipeline stages are.
    """
    if isinstance(answer, Vote):
        return answer.position is None
    return not (is_link_error(answer) or is_interrupted(answer))
