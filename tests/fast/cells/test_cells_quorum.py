"""Commit decisions are durable and unique per step, even across a driver restart."""

from __future__ import annotations

import json
import os
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from trainer_hooks.cells.quorum import (
    Arbiter,
    Attempt,
    Ballot,
    Step,
    StepAlreadyApplied,
    Vote,
)
from trainer_hooks.events.log import EventLog, read_events

QUORUM = 1, [0, 1, 2]
STEP = Step("actor", 0, 0)
NOBODY_OBJECTS = {0: "", 1: "", 2: ""}


def test_attempts_serialize_to_dicts() -> None:
    attempt = Attempt(Step("actor", 4, 0), 3, 1)
    assert Attempt.from_dict(json.loads(json.dumps(attempt.to_dict()))) == attempt


# --- a rank's votes --------------------------------------------------------------------------------------------------


def test_each_vote_waits_for_its_own_decision() -> None:
    ballot = Ballot()
    with ThreadPoolExecutor(1) as rank:
        first = rank.submit(ballot.vote, Vote((0, 0)), 120)
        second = rank.submit(ballot.vote, Vote((0, 1), "NaN"), 120)
        assert ballot.next(None, 120) == Vote((0, 0)) and not first.done()
        assert ballot.next(True, 120) == Vote((0, 1), "NaN") and first.result(120) and not second.done()
        rank.submit(ballot.cast, Vote(None, applied=(0, 0)))
        assert ballot.next(False, 120) == Vote(None, applied=(0, 0)) and not second.result(120)
    assert ballot.next(False, 0.01) == Vote(None, applied=(0, 0)), "work that has ended says so whenever it is asked"


def test_neither_side_waits_forever() -> None:
    ballot = Ballot()
    with pytest.raises(TimeoutError, match=r"no vote within 0\.01 s"):
        ballot.next(None, 0.01)
    with pytest.raises(TimeoutError, match=r"no decision on step \(3, 1\) within 0\.01 s"):
        ballot.vote(Vote((3, 1)), 0.01)


# --- the driver's decisions ------------------------------------------------------------------------------------------


class Court:
    """An arbiter on a log, which can be restarted from the log."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.open()

    def open(self) -> None:
        self.log = EventLog(self.path)
        self.arbiter = Arbiter(self.log)

    def restart(self) -> None:
        self.log.close()
        self.open()

    def commit(self, step: Step) -> None:
        assert self.arbiter.decide(self.arbiter.begin(step, *QUORUM), NOBODY_OBJECTS) == ""

    def logged(self, kind: str) -> list[Any]:
        return [event for event in read_events(self.path) if event.kind == kind]


@pytest.fixture
def court(tmp_path: Path) -> Iterator[Court]:
    court = Court(tmp_path / "events.jsonl")
    yield court
    court.log.close()


def test_a_step_is_committed_without_objections(court: Court) -> None:
    first = court.arbiter.begin(STEP, *QUORUM)
    cause = court.arbiter.decide(first, {1: "gradient of layer 3 is NaN", 2: "aborted", 0: ""})
    assert cause == "cell 1: gradient of layer 3 is NaN"
    assert court.arbiter.committed == {}
    again = court.arbiter.begin(STEP, *QUORUM)
    assert again == Attempt(STEP, 1, 1)
    assert court.arbiter.decide(again, NOBODY_OBJECTS) == ""
    assert court.arbiter.committed == {"actor": (0, 0)}
    assert [dict(e["votes"]) for e in court.logged("decision")] == [
        {0: "", 1: "gradient of layer 3 is NaN", 2: "aborted"},
        NOBODY_OBJECTS,
    ]


def test_a_step_is_committed_once(court: Court) -> None:
    court.commit(STEP)
    with pytest.raises(StepAlreadyApplied, match=r"0\.0"):
        court.arbiter.begin(STEP, *QUORUM)
    court.arbiter.begin(Step("actor", 0, 1), *QUORUM)
    court.arbiter.begin(Step("critic", 0, 0), *QUORUM)


def test_the_decision_is_on_disk_before_any_rank_receives_it(court: Court, monkeypatch: pytest.MonkeyPatch) -> None:
    attempt = court.arbiter.begin(STEP, *QUORUM)
    synced: list[str] = []
    real = os.fsync

    def fsync(fd: int) -> None:
        real(fd)
        synced.append(read_events(court.path)[-1].kind)

    monkeypatch.setattr(os, "fsync", fsync)
    assert court.arbiter.decide(attempt, NOBODY_OBJECTS) == "" and synced == ["decision"]


def test_a_decision_that_cannot_be_written_is_not_made(court: Court, monkeypatch: pytest.MonkeyPatch) -> None:
    attempt = court.arbiter.begin(STEP, *QUORUM)
    with monkeypatch.context() as patched:

        def fail(fd: int) -> None:
            raise OSError(5, "Input/output error")

        patched.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="Input/output"):
            court.arbiter.decide(attempt, NOBODY_OBJECTS)
    assert court.arbiter.committed == {}, "nobody hears of a decision that may not be on disk"
    with pytest.raises(OSError, match="unusable"):
        court.arbiter.begin(STEP, *QUORUM)
    court.restart()
    assert court.arbiter.committed == {"actor": (0, 0)}, "after the restart the log alone decides"


def test_driver_restart_keeps_decisions_and_drops_open_attempts(court: Court) -> None:
    court.commit(STEP)
    later = 4, QUORUM[1]
    court.log.append("quorum", role="actor", quorum_id=4, members=[[cell, 1] for cell in QUORUM[1]])
    court.arbiter.begin(Step("actor", 0, 1), *later)
    for _ in range(2):
        court.restart()
        assert court.arbiter.committed == {"actor": (0, 0)} and court.arbiter.quorum_ids == {"actor": 4}
    with pytest.raises(StepAlreadyApplied):
        court.arbiter.begin(STEP, *later)
    assert court.arbiter.begin(Step("actor", 0, 1), *later).attempt == 1


def test_restoring_a_checkpoint_voids_later_commits_also_after_a_restart(court: Court) -> None:
    for index in range(3):
        court.commit(Step("actor", 0, index))
    with pytest.raises(ValueError, match="actor"):
        court.arbiter.restore("ckpt-0", {}, version=1)
    court.arbiter.restore("ckpt-0", {"actor": (0, 0)}, version=1, lost_rollouts=[1])
    court.restart()
    with pytest.raises(StepAlreadyApplied):
        court.arbiter.begin(Step("actor", 0, 0), *QUORUM)
    assert court.arbiter.begin(Step("actor", 0, 1), *QUORUM).attempt == 1, "attempts of a step go on counting"
    court.arbiter.restore(None, {"actor": None}, version=0)
    assert court.arbiter.committed == {}


def test_two_train_groups_decide_side_by_side(court: Court) -> None:
    def steps(role: str) -> None:
        for rollout_id in range(20):
            court.commit(Step(role, rollout_id, 0))

    threads = [threading.Thread(target=steps, args=(role,)) for role in ("actor", "critic")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    court.restart()
    for role in ("actor", "critic"):
        assert court.arbiter.committed[role] == (19, 0)
        assert [e["rollout_id"] for e in court.logged("decision") if e["role"] == role] == list(range(20))


class ArbiterMachine(RuleBasedStateMachine):
    """Random steps, objections, restarts and restores."""

    @initialize()
    def start(self) -> None:
        self.directory = tempfile.TemporaryDirectory()
        self.court = Court(Path(self.directory.name) / "log")
        self.used: set[Attempt] = set()
        self.committed: list[int] = []  # These rollouts have a committed step.
        self.attempt: Attempt | None = None

    @rule(rollout_id=st.integers(0, 4))
    def begin(self, rollout_id: int) -> None:
        step = Step("actor", rollout_id, 0)
        if self.committed and rollout_id <= self.committed[-1]:
            with pytest.raises(StepAlreadyApplied):
                self.court.arbiter.begin(step, *QUORUM)
            return
        self.attempt = self.court.arbiter.begin(step, *QUORUM)
        assert self.attempt not in self.used, "an attempt is never reused"
        self.used.add(self.attempt)

    @precondition(lambda self: self.attempt is not None)
    @rule(causes=st.tuples(*[st.sampled_from(["", "", "", "died"])] * 3))
    def decide(self, causes: tuple[str, ...]) -> None:
        attempt, self.attempt = self.attempt, None
        assert attempt is not None
        cause = self.court.arbiter.decide(attempt, dict(enumerate(causes)))
        assert bool(cause) == any(causes)
        if not cause:
            self.committed.append(attempt.step.rollout_id)

    @rule()
    def restart(self) -> None:
        self.court.restart()
        self.attempt = None

    @rule(back=st.integers(0, 2))
    def restore(self, back: int) -> None:
        self.committed = self.committed[: max(0, len(self.committed) - back)]
        at = (self.committed[-1], 0) if self.committed else None
        self.court.arbiter.restore("c" if at else None, {"actor": at}, version=0)
        self.attempt = None

    def teardown(self) -> None:
        if not hasattr(self, "court"):
            return
        expected = (self.committed[-1], 0) if self.committed else None
        assert self.court.arbiter.committed.get("actor") == expected
        self.court.log.close()
        decided = [Attempt.from_dict(event.fields) for event in self.court.logged("decision")]
        assert len(decided) == len(set(decided)), "an attempt was decided twice"
        self.directory.cleanup()


TestArbiterMachine = ArbiterMachine.TestCase
TestArbiterMachine.settings = settings(
    max_examples=25, stateful_step_count=30, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
