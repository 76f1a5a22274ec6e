"""The commit protocol for optimizer steps: the ranks' votes and the driver's decision.

A rank that holds a step's gradient votes and waits (`Ballot.vote`). The driver requests each rank's vote
(`Ballot.next`), decides (`Arbiter.decide`) and sends the decision with its next request. Because every vote is the
reply to a numbered question, none can be stale or duplicated, and a dead rank shows up as a failed call.
"""

from __future__ import annotations

import queue
import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trainer_hooks.cells.supervision.diagnosis import DiagnosedError, Diagnosis
from trainer_hooks.events.log import EventLog


class NoLiveCells(DiagnosedError):
    """No cell holds the training state, so the run must restart from a checkpoint."""


class StepFailed(DiagnosedError):
    """A training step keeps failing and cannot be committed.

    The message holds the last cause. If the same samples cause the error in different cells, it names them.
    """


class NoCellCanGoOn(StepFailed, NoLiveCells):
    """The cells are alive, but the step fails on all of them. Restarting the run from a checkpoint may help."""


class StepAlreadyApplied(RuntimeError):
    """The optimizer step is already committed. Repeating it would apply its gradient twice."""


#: (rollout_id, step_index) of an optimizer step.
Position = tuple[int, int]


@dataclass(frozen=True, order=True)
class Step:
    """One optimizer update. Steps of one role are ordered by (rollout_id, step_index)."""

    role: str
    rollout_id: int
    step_index: int

    @property
    def position(self) -> Position:
        return (self.rollout_id, self.step_index)

    def __str__(self) -> str:
        return f"{self.role} step {self.rollout_id}.{self.step_index}"


@dataclass(frozen=True, order=True)
class Attempt:
    """One execution of a step by one quorum. `attempt` counts from 0 within the step and only grows."""

    step: Step
    quorum_id: int
    attempt: int

    def __str__(self) -> str:
        return f"attempt {self.attempt} of {self.step} (quorum {self.quorum_id})"

    def to_dict(self) -> dict[str, Any]:
        return {**vars(self.step), "quorum_id": self.quorum_id, "attempt": self.attempt}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Attempt:
        step = Step(data["role"], data["rollout_id"], data["step_index"])
        return cls(step, data["quorum_id"], data["attempt"])


class Discarded(RuntimeError):
    """The step was not committed, and none of its gradient was applied."""


@dataclass(frozen=True)
class Vote:
    """A rank's reply to the driver.

    Attributes:
        position: The step whose gradient the rank holds, or None if its work has ended.
        cause: Why the step must be discarded or why the work failed. Empty if nothing is wrong.
        applied: The last step that this rank's weights include.
        gradient: A sketch of the gradient (`faults.sketch`), if requested.
        result: Output that the driver needs even if the rank dies later, such as a critic's values.
        fingerprint: A hash of the rank's weights before the step. It is equal for the same rank of all cells.
        nonfinite: Whether the rank's own gradients were non-finite before the cross-cell all-reduce.
        compute_s: Seconds spent on this step, excluding waits for other cells.
        link_failed: Whether `cause` is the failure of a cross-cell operation.
        diagnosis: What the error behind `cause` says about the rank's process and GPU.
    """

    position: Position | None
    cause: str = ""
    applied: Position | None = None
    gradient: Sequence[float] | None = None
    result: Any = None
    fingerprint: int | None = None
    nonfinite: bool = False
    compute_s: float = 0.0
    link_failed: bool = False
    diagnosis: Diagnosis = Diagnosis()  # noqa: RUF009

    def objection(self, expected: Position | None) -> str:
        """Return why this vote prevents a commit of the step at `expected`, or "" if it does not."""
        return self.cause or ("" if self.position == expected else f"it is at step {self.position}, not {expected}")


class Ballot:
    """Passes votes and decisions between a rank's training thread and the threads that serve the driver."""

    def __init__(self) -> None:
        self._votes: list[Vote] = []
        self._turns = 0
        self._changed = threading.Condition()
        self._decisions: queue.Queue[bool] = queue.Queue()

    def vote(self, vote: Vote, timeout_s: float) -> bool:
        """Cast a vote and return whether the step is committed. Raises TimeoutError if no decision arrives."""
        self.cast(vote)
        try:
            return self._decisions.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"the driver sent no decision on step {vote.position} within {timeout_s:g} s") from None

    def cast(self, vote: Vote) -> None:
        """Cast a vote without waiting for a decision, such as the closing vote after the work has finished or failed."""
        with self._changed:
            self._votes.append(vote)
            self._changed.notify_all()

    def next(self, commit: bool | None, timeout_s: float, turn: int | None = None) -> Vote:
        """Deliver the decision on the previous vote, if any, and wait for the next vote.

        Once the work has ended, every call returns the closing vote. Raises TimeoutError if no vote arrives.

        Args:
            turn: The number of earlier requests for a vote. A repeated request gets the same vote, and delivers no
                decision.
        """
        votes = self._votes
        with self._changed:
            asked = self._turns if turn is None else turn
            if asked >= self._turns and commit is not None:
                self._decisions.put(commit)
            self._turns = max(self._turns, asked + 1)
            if not self._changed.wait_for(lambda: votes[asked:] or (votes and votes[-1].position is None), timeout_s):
                raise TimeoutError(f"the rank cast no vote within {timeout_s:g} s")
            return votes[min(asked, len(votes) - 1)]


class Arbiter:
    """Commits or discards the steps of all train groups, and recovers earlier decisions from the event log.

    Attributes:
        committed: The last committed step of each role.
        quorum_ids: The last quorum ID of each role in the recovered log.
    """

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._attempts: Counter[Step] = Counter()
        self.committed: dict[str, Position] = {}
        self.quorum_ids: dict[str, int] = {}
        for event in log.recovered:
            if event.kind == "attempt":
                self._attempts[Attempt.from_dict(event.fields).step] += 1
            elif event.kind == "decision" and event["decision"] == "commit":
                self.committed[event["role"]] = (event["rollout_id"], event["step_index"])
            elif event.kind == "restored":
                self._go_back(event["steps"])
            elif event.kind == "quorum":
                self.quorum_ids[event["role"]] = event["quorum_id"]

    def begin(self, step: Step, quorum_id: int, cells: Sequence[int]) -> Attempt:
        """Log and return the next attempt at `step` by the `cells` of a quorum.

        Raises:
            StepAlreadyApplied: This step or a later one was already committed.
        """
        committed = self.committed.get(step.role)
        if committed is not None and step.position <= committed:
            raise StepAlreadyApplied(f"{step}: step {committed[0]}.{committed[1]} of this role was committed already")
        attempt = Attempt(step, quorum_id, self._attempts[step])
        self._attempts[step] += 1
        self._log.append("attempt", **attempt.to_dict(), cells=cells)
        return attempt

    def decide(self, attempt: Attempt, causes: Mapping[int, str]) -> str:
        """Log the decision durably. Return why the step is discarded, or "" if it is committed.

        `causes` maps every member to its objection or to "", with the earliest objection first.
        """
        cause = next((f"cell {cell}: {why}" for cell, why in causes.items() if why), "")
        votes = [[cell, why] for cell, why in causes.items()]
        self._log.append("decision", **attempt.to_dict(), decision="discard" if cause else "commit", votes=votes)
        if not cause:
            self.committed[attempt.step.role] = attempt.step.position
        return cause

    def restore(
        self,
        checkpoint: str | None,
        steps: dict[str, Position | None],
        version: int,
        lost_rollouts: Sequence[int] = (),
    ) -> None:
        """Record a rollback to `checkpoint`. The steps after it are undone, and may be committed again.

        `steps` holds each role's last step in the checkpoint, or None if the role had taken none. Raises ValueError
        if it lacks a role that has commits.
        """
        missing = sorted(set(self.committed) - set(steps))
        if missing:
            raise ValueError(f"the rollback to {checkpoint!r} lacks the last step of role(s) {', '.join(missing)}")
        self._log.append("restored", checkpoint=checkpoint, steps=steps, version=version, lost_rollouts=lost_rollouts)
        self._go_back(steps)

    def _go_back(self, steps: Mapping[str, Sequence[int] | None]) -> None:
        self.committed = {role: (step[0], step[1]) for role, step in steps.items() if step is not None}
