"""Cell state transitions and the restart budget, with threads in place of processes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cells_threads import Threads
from dist_utils import wait_for
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from trainer_hooks.cells.supervision.fleet import Cell, Fleet, RestartPolicy, State
from trainer_hooks.cells.supervision.hardware import Hardware
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind
from trainer_hooks.cells.supervision.rollout_fleet import RolloutFleet
from trainer_hooks.events.log import EventLog, read_events

KILLED = DeathCause(DeathKind.EXIT, "killed")
#: No test here stops a process, and a busy machine must not be mistaken for one.
QUICK = CellTimeouts(heartbeat_s=0.02, heartbeat_misses=5000)


class Bench:
    """A fleet of two ready cells, with a clock and a rollout counter that the test controls."""

    def __init__(self, threads: Threads, log: EventLog, policy: RestartPolicy | None) -> None:
        self.now, self.step = 0.0, 0
        self.fail = False
        self.started: list[int] = []
        self.gone: list[int] = []
        self.threads = threads
        self.fleet = Fleet(
            "trainer",
            range(2),
            self._start,
            timeouts=QUICK,
            step=lambda: self.step,
            role="actor",
            log=log,
            restarts=policy,
            clock=lambda: self.now,
        )
        self.fleet.gone = self.gone.append  # type: ignore[method-assign]
        # The heartbeat thread may call this before the first start, which must replace no cell.
        self.fleet.launch_due()
        self.fleet.start_all()
        for cell in self.fleet.those(State.EMPTY):
            assert self.fleet.set_ready(cell)

    def _start(self, index: int) -> list[Any]:
        self.started.append(index)
        if self.fail:
            raise RuntimeError("no memory left")
        return self.threads.actors()

    def states(self) -> list[State]:
        return [self.fleet.cells[i].state for i in range(2)]

    def until(self, state: State, cell: int = 1) -> Cell:
        wait_for(lambda: self.fleet.cells[cell].state is state)
        return self.fleet.cells[cell]


Make = Callable[..., Bench]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    made: list[Bench] = []
    with EventLog(tmp_path / "log") as log, Threads() as threads:

        def bench(policy: RestartPolicy | None = RestartPolicy(backoff_s=0.0)) -> Bench:  # noqa: B008
            made.append(Bench(threads, log, policy))
            return made[-1]

        yield bench
        for one in made:
            one.fleet.close()


def test_a_dead_cell_is_replaced_by_an_empty_incarnation(make: Make, tmp_path: Path) -> None:
    bench = make()
    fleet = bench.fleet
    assert bench.states() == [State.READY] * 2 and sorted(bench.started) == [0, 1]
    first = fleet.cells[1]
    fleet.mark_dead(fleet.cells[1], KILLED)
    fleet.mark_dead(fleet.cells[1], KILLED)
    replacement = bench.until(State.EMPTY)
    assert replacement is not first and replacement.incarnation == 2 and first.state is State.DEAD
    time.sleep(0.1)
    assert replacement.state is State.EMPTY, "heartbeats make nobody ready"
    fleet.mark_dead(first, KILLED)
    assert replacement.alive, "late news of the process before"
    assert not fleet.set_ready(first) and fleet.set_ready(replacement)
    assert bench.states() == [State.READY] * 2
    kinds = [(e.kind, e["cell"], e["incarnation"]) for e in read_events(tmp_path / "log")]
    assert kinds == [("cell_dead", 1, 1), ("cell_restarted", 1, 2)]


def test_shutdown_waits_for_a_replacement_that_is_starting(make: Make) -> None:
    """`ray.shutdown` runs next, and can crash the driver if the thread that starts a cell is still calling Ray."""
    bench, ended = make(), []

    def build(cell: Cell) -> None:
        wait_for(bench.fleet._closed.is_set)
        time.sleep(0.2)
        ended.append(cell.incarnation)

    bench.fleet.build = build
    bench.fleet.mark_dead(bench.fleet.cells[1], KILLED)
    wait_for(lambda: bench.fleet.cells[1].incarnation == 2 and bench.fleet.cells[1].identities)
    bench.fleet.shutdown()
    assert ended == [2] and not bench.fleet.those(State.EMPTY, State.READY)


def test_restart_budget_uses_a_window_and_backoff_resets_after_useful_work(make: Make) -> None:
    bench = make(RestartPolicy(max_restarts=2, window_steps=10, backoff_s=4.0))
    fleet = bench.fleet
    bench.step = 1
    fleet.mark_dead(fleet.cells[1], KILLED)
    bench.until(State.EMPTY)
    fleet.mark_dead(fleet.cells[1], KILLED)
    time.sleep(0.1)
    assert fleet.cells[1].state is State.DEAD and fleet.coming(), "the second restart waits"
    bench.now = 4.0
    third = bench.until(State.EMPTY)
    fleet.mark_dead(fleet.cells[1], KILLED)
    assert fleet.cells[1].state is State.GIVEN_UP and bench.gone == [1] and not fleet.coming()
    assert third.incarnation == 3
    fleet.resume(1)
    assert bench.until(State.EMPTY).incarnation == 4
    assert len(fleet.restarts[1].at_steps) == 0


def test_useful_work_ends_the_backoff_and_old_restarts_leave_the_window() -> None:
    policy = RestartPolicy(backoff_s=2.0, backoff_max_s=3.0)
    assert [policy.delay_s(n) for n in (0, 1, 2, 99)] == [0.0, 2.0, 3.0, 3.0]


def test_failed_starts_use_up_the_restart_budget(make: Make) -> None:
    bench = make(RestartPolicy(max_restarts=2, backoff_s=0.0))
    bench.fail = True
    bench.fleet.mark_dead(bench.fleet.cells[0], KILLED)
    given_up = bench.until(State.GIVEN_UP, cell=0)
    assert given_up.incarnation == 3, "two restarts were allowed"
    assert "no memory left" in str(given_up.cause)
    wait_for(lambda: bench.gone == [0])


def test_without_replacements_a_dead_cell_is_given_up(make: Make) -> None:
    bench = make(None)
    bench.fleet.mark_dead(bench.fleet.cells[0], KILLED)
    assert bench.states() == [State.GIVEN_UP, State.READY] and bench.fleet.coming() == []
    with pytest.raises(ValueError, match="does not replace"):
        bench.fleet.resume(0)
    assert len(bench.started) == 2


def test_suspend_and_resume_cost_no_restart(make: Make) -> None:
    bench = make()
    fleet = bench.fleet
    with pytest.raises(ValueError, match="cell 1 is ready: there is nothing to resume"):
        fleet.resume(1)
    fleet.suspend(1)
    time.sleep(0.1)
    assert bench.states() == [State.READY, State.SUSPENDED] and bench.gone == [1] and fleet.coming() == []
    with pytest.raises(ValueError, match="already out of the run"):
        fleet.suspend(1)
    fleet.resume(1)
    assert fleet.restarts[1].at_steps == []
    bench.until(State.EMPTY)
    with pytest.raises(KeyError):
        fleet.suspend(7)


class Refits(RuleBasedStateMachine):
    """Checks that a rollout cell is ready only after a refit that included its current incarnation."""

    @initialize()
    def start(self) -> None:
        dispatcher = SimpleNamespace(cell_died=lambda *_: None, give_up=lambda *_: None, fail_all=lambda *_: None)
        self.there: dict[int, Any] = {i: SimpleNamespace(actors=[], version=0) for i in range(3)}
        generation: Any = SimpleNamespace(
            cells=self.there,
            dispatcher=dispatcher,
            remove=lambda index: self.there.pop(index, None),
            replace=lambda index, actors, pids: self.there.update({index: SimpleNamespace(actors=[], version=None)}),
            newest_version=0,
        )
        self.fleet = RolloutFleet(
            generation,
            lambda cell: [],
            SimpleNamespace(hardware=Hardware(), cells=range(3), mark_dead=lambda cell, cause: None),  # type: ignore[arg-type]
            restarts=RestartPolicy(),
            timeouts=CellTimeouts(heartbeat_s=60.0),
            step=lambda: 0,
            log=SimpleNamespace(append=lambda *_, **__: None),  # type: ignore[arg-type]
        )
        self.proved = set(self.fleet.cells.values())
        self.seen = list(self.fleet.cells.values())
        self.members: dict[Cell, Any] = {}

    @rule(cell=st.integers(0, 2), late=st.booleans())
    def died(self, cell: int, late: bool) -> None:
        """Report a cell's death. With `late`, the report concerns its previous incarnation."""
        before = [one for one in self.seen if one.index == cell and one is not self.fleet.cells[cell]]
        if before or not late:
            self.fleet.mark_dead(before[-1] if late else self.fleet.cells[cell], KILLED)

    @rule(cell=st.integers(0, 2))
    def replaced(self, cell: int) -> None:
        if not self.fleet.cells[cell].alive:
            self.fleet.replaced(Cell(cell))
            self.seen.append(self.fleet.cells[cell])

    @rule()
    def begin(self) -> None:
        self.fleet.generation.newest_version += 1
        self.members = {self.fleet.cells[index]: processes for index, processes in self.there.items()}

    @rule(served=st.sets(st.integers(0, 2)))
    def end(self, served: set[int]) -> None:
        for cell, processes in self.members.items():
            if cell.index in served:
                processes.version = self.fleet.generation.newest_version
        self.fleet.refitted()
        self.proved = {c for c in self.members if c.index in served} | (self.proved - set(self.members))
        self.members = {}

    @invariant()
    def ready_only_with_proof(self) -> None:
        if hasattr(self, "fleet"):
            assert set(self.fleet.those(State.READY)) <= self.proved

    def teardown(self) -> None:
        if hasattr(self, "fleet"):
            self.fleet.close()


TestRefits = Refits.TestCase
TestRefits.settings = settings(max_examples=40, stateful_step_count=30, deadline=None)
