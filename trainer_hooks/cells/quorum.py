"""Whether a step counts: what its ranks vote, and the decision. Pure.

A rank that has the step's gradient votes and waits (`Ballot.vote`). The driver asks each rank for its next vote
(`Ballot.next`), decides (`Arbiter.decide`) and hands the decision over with its next question. So a vote is the answer
to a call: none can be late, doubled or a stranger's, and a death is an answer, too.
"""

from __future__ import annotations

import queue
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trainer_hooks.log import EventLog


class NoLiveCells(RuntimeError):
    """No cell is left to form a quorum: restart from a checkpoint."""


class StepAlreadyApplied(RuntimeError):
    """That optimizer step counts already; taking it again would count its gradient twice."""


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
    """One try at a step by one quorum. `attempt` counts from 0 within the step and only grows."""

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
    """The step does not count: its gradient is void, nothing of it was applied."""


@dataclass(frozen=True)
class Vote:
    """What a rank answers. position: of the step whose gradient it holds; None: its work has ended.

    cause: why the step must not count, or what the work failed with; "" if nothing is wrong. applied: the last step
    that this rank's weights contain. gradient: its `faults.sketch`, where one is wanted. result: what the driver wants
    of the work even if this rank does not live to its end.
    """

    position: Position | None
    cause: str = ""
    applied: Position | None = None
    gradient: Sequence[float] | None = None
    result: Any = None


class Ballot:
    """One piece of work on one rank: its thread votes, other threads bring the driver's questions."""

    def __init__(self) -> None:
        self._votes: queue.Queue[Vote] = queue.Queue()
        self._decisions: queue.Queue[bool] = queue.Queue()

    def vote(self, vote: Vote, timeout_s: float) -> bool:
        """Whether the step counts. Raises TimeoutError: the driver has not said so."""
        self._votes.put(vote)
        try:
            return self._decisions.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"no decision on step {vote.position} within {timeout_s:g} s") from None

    def end(self, vote: Vote) -> None:
        """The work is over, one way or the other."""
        self._votes.put(vote)

    def next(self, commit: bool | None, timeout_s: float) -> Vote:
        """Hand over the decision on the vote before (None: there was none) and wait for the next one, which is the last
        one again when the work has ended. Raises TimeoutError."""
        if commit is not None:
            self._decisions.put(commit)
        try:
            vote = self._votes.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"no vote within {timeout_s:g} s") from None
        if vote.position is None:
            self._votes.put(vote)
        return vote


class Arbiter:
    """Decides for all train groups of a run. log: where decisions are written; its `recovered` events are the history.

    committed: the last step of each role that counts. quorum_ids: the newest of each role.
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
        """Open the next attempt of `step` to the cells of a quorum. Raises StepAlreadyApplied: this step, or a later one,
        was committed."""
        committed = self.committed.get(step.role)
        if committed is not None and step.position <= committed:
            raise StepAlreadyApplied(f"{step}: step {committed[0]}.{committed[1]} of this role was committed already")
        attempt = Attempt(step, quorum_id, self._attempts[step])
        self._attempts[step] += 1
        self._log.append("attempt", **attempt.to_dict(), cells=cells)
        return attempt

    def decide(self, attempt: Attempt, causes: Mapping[int, str]) -> str:
        """Why the step does not count, "" if it does: nobody objects. The decision is on disk when this returns.

        causes: {member: why the step must not count, "" if it may}, of all members, the first to object first.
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
        """All trainer state went back to `checkpoint`, whose last step of each role is in `steps` (None: none was
        taken). Later steps are void and may be committed again.

        Raises ValueError: a role with commits is missing in `steps`.
        """
        missing = sorted(set(self.committed) - set(steps))
        if missing:
            raise ValueError(f"restore to {checkpoint!r} does not say where role(s) {', '.join(missing)} stand")
        self._log.append("restored", checkpoint=checkpoint, steps=steps, version=version, lost_rollouts=lost_rollouts)
        self._go_back(steps)

    def _go_back(self, steps: Mapping[str, Sequence[int] | None]) -> None:
        self.committed = {role: (at[0], at[1]) for role, at in steps.items() if at is not None}
