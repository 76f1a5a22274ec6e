"""Failure, replacement and suspension of rollout cells, with a real dispatcher and fake processes."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest
import ray
from cells_threads import Threads
from dist_utils import wait_for
from hypothesis import assume, given
from hypothesis import strategies as st

from megatron_rollout.driver.cell import CellDead, RolloutCell
from megatron_rollout.driver.dispatch import Dispatcher, Router, StaticRouter
from megatron_rollout.types import GenerationOutput, GenerationRequest
from trainer_hooks.cells.refit import WeightSync, pairing
from trainer_hooks.cells.supervision.fleet import Cell as TrainerCell
from trainer_hooks.cells.supervision.fleet import RestartPolicy, State
from trainer_hooks.cells.supervision.hardware import Hardware
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.supervision.rollout_fleet import RolloutFleet
from trainer_hooks.events.log import EventLog


class Cell:
    """A fake rollout cell that responds immediately unless it is dead."""

    def __init__(self, index: int, actors: Sequence[Any] = ()) -> None:
        self.index = index
        self.actors = actors
        self.pids: list[int] = []
        self.version: int | None = None
        self.dead = threading.Event()
        self._answers: list[GenerationOutput] = []

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        if not self.dead.is_set():
            self._answers += [GenerationOutput(r.request_id, r.prompt_ids, cell=self.index) for r in requests]

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Any]:
        if self.dead.wait(0.01):
            raise CellDead(f"server {self.index} died")
        items, self._answers = self._answers, []
        return items

    def abort(self, request_ids: list[str] | None = None) -> None: ...


class Generation:
    """The part of `MegatronGeneration` that the fleet uses."""

    fleet: RolloutFleet
    spec, seed = SimpleNamespace(), 1
    newest_version = 0

    def __init__(self, count: int, static: bool, threads: Threads) -> None:
        self.cells = {i: Cell(i, threads.actors()) for i in range(count)}
        self.dispatcher = Dispatcher(
            list(self.cells.values()),
            StaticRouter(range(count)) if static else Router(range(count)),
            on_cell_down=lambda index, cause: self.fleet.died(index, cause),
            may_recover=lambda: self.fleet.may_recover(),
        )

    def remove(self, index: int) -> Any:
        return self.cells.pop(index, None)

    def replace(self, index: int, actors: Any, *, pids: Any = ()) -> None:
        self.cells[index] = Cell(index)
        self.dispatcher.attach(self.cells[index])

    def outputs(self, count: int) -> list[GenerationOutput]:
        """Submit `count` requests and return their outputs."""
        outputs = self.dispatcher.submit([GenerationRequest(f"{uuid4()}-{i}", (1,)) for i in range(count)])
        return [output.result(120.0) for output in outputs]


Make = Callable[..., Generation]
# No process is stopped here, so allow for missed heartbeats on a busy machine.
PATIENT = CellTimeouts(heartbeat_s=0.02, heartbeat_misses=5000)


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    made: list[Generation] = []
    with EventLog(tmp_path / "log") as log, Threads() as threads:

        def fleet_of(
            count: int, *, restarts: int = 5, static: bool = False, colocated: bool = False, **options: Any
        ) -> Generation:
            generation = Generation(count, static, threads)
            trainers: Any = SimpleNamespace(hardware=Hardware(), cells=range(count), mark_dead=lambda cell, cause: None)
            generation.fleet = RolloutFleet(
                generation,  # type: ignore[arg-type]
                lambda cell: threads.actors(),
                trainers if colocated else None,
                restarts=RestartPolicy(max_restarts=restarts, backoff_s=0.0),
                timeouts=PATIENT,
                step=lambda: 0,
                log=log,
                **options,
            )
            made.append(generation)
            return generation

        yield fleet_of
        for generation in made:
            generation.fleet.close()
            generation.dispatcher.close()


def refit(generation: Generation, version: int, cells: list[int]) -> None:
    """Simulate a refit of `cells` to `version`."""
    generation.newest_version = version
    for index in cells:
        generation.cells[index].version = version
        generation.dispatcher.cell_up(index)
    generation.fleet.refitted()


def test_a_replacement_generates_after_its_refit(make: Make) -> None:
    generation = make(1)
    refit(generation, 1, [0])
    generation.cells[0].dead.set()
    wait_for(lambda: generation.fleet.behind() == [0])
    assert generation.dispatcher.router.up == frozenset()
    refit(generation, 1, [0])
    assert [o.cell for o in generation.outputs(2)] == [0, 0]


def test_without_replacements_others_take_a_dead_cells_fixed_share(make: Make) -> None:
    generation = make(2, restarts=0, static=True)
    generation.cells[0].dead.set()
    assert [o.finish_reason for o in generation.outputs(4)] == ["stop"] * 4
    generation.cells[1].dead.set()
    wait_for(lambda: not generation.cells)
    with pytest.raises(RuntimeError, match="no server is left"):
        generation.outputs(1)


def test_missed_refits_are_retried_until_the_cell_is_replaced(make: Make) -> None:
    now = [0.0]
    generation = make(2, clock=lambda: now[0])
    fleet = generation.fleet
    refit(generation, 1, [0, 1])
    refit(generation, 2, [0])
    assert fleet.behind() == [1]
    for number in range(1, 4):
        refit(generation, 2, [0])
        fleet.tried([1])
        if number < 3:
            assert fleet.behind() == [], "not at once"
            now[0] += 2.0**number
            assert fleet.behind() == [1]
    wait_for(lambda: fleet.cells[1].incarnation == 2 and fleet.behind() == [1])
    refit(generation, 2, [0, 1])
    fleet.tried([1])
    assert fleet.behind() == [] and fleet.cells[1].state is State.READY


def test_a_colocated_cell_comes_back_as_often_as_its_trainer_cell(make: Make) -> None:
    """The train group's restart budget applies. A second budget would give up on the cell too early."""
    generation = make(2, restarts=1, colocated=True)
    for version in range(1, 5):
        refit(generation, version, [0, 1])
        generation.cells[0].dead.set()
        wait_for(lambda: 0 not in generation.cells)
        generation.fleet.tried([0])  # This is the refit during which it died.
        assert generation.fleet.cells[0].retry_at == math.inf, "its trainer cell brings it back"
        generation.fleet.replaced(TrainerCell(0))
        assert generation.fleet.behind() == [0]
    refit(generation, 5, [0, 1])
    assert {o.cell for o in generation.outputs(8)} == {0, 1}


@pytest.mark.parametrize("restarts", [0, 5])
@pytest.mark.parametrize("colocated", [False, True])
def test_a_death_is_announced_once(make: Make, caplog, colocated, restarts) -> None:
    """The train group announces the death of a colocated cell."""
    generation = make(2, restarts=restarts, colocated=colocated)
    refit(generation, 1, [0, 1])
    generation.dispatcher.cell_died(generation.cells[0], "the cause")
    expected = ["server 0 is dead: exit: the cause", *["server 0 is given up."] * (not restarts)]
    assert [message.partition(" [")[0] for message in caplog.messages] == ([] if colocated else expected)


def test_a_death_during_a_colocated_refit_is_not_announced_as_a_failed_refit_too() -> None:
    error = CellDead("server 0 died")
    error.__cause__ = ray.exceptions.ActorDiedError()
    generation = mock.Mock(config=SimpleNamespace(dedicated_model=False), call_all=lambda *_, **__: {0: error})
    WeightSync(SimpleNamespace(timeouts=CellTimeouts()), generation)._colocated(1, {0: Cell(0)})
    assert [call[0] for call in generation.method_calls] == ["dispatcher.cell_died", "refit_failed"]


def test_the_dispatcher_never_waits_for_the_fleet(make: Make) -> None:
    """The dispatcher calls `may_recover` under its own lock, so taking the fleet's lock could deadlock."""
    generation = make(1)
    refit(generation, 1, [0])
    with generation.fleet.changed:
        generation.cells[0].dead.set()
        wait_for(lambda: generation.dispatcher.router.up == frozenset())
        late: list[Future[GenerationOutput]] = []
        request = GenerationRequest("late", (1,))
        asks = threading.Thread(target=lambda: late.extend(generation.dispatcher.submit([request])), daemon=True)
        asks.start()
        asks.join(120.0)
        assert not asks.is_alive()
    wait_for(lambda: generation.fleet.behind() == [0])
    refit(generation, 1, [0])
    late[0].result(120.0)


def test_invalid_suspend_and_resume_are_rejected(make: Make) -> None:
    generation = make(2, restarts=1)
    fleet = generation.fleet
    refit(generation, 1, [0, 1])
    with pytest.raises(ValueError, match="nothing to resume"):
        fleet.resume(1)
    fleet.suspend(1)
    with pytest.raises(ValueError, match="server 0 is the last one"):
        fleet.suspend(0)
    time.sleep(0.1)
    assert 1 not in generation.cells, "it stays away"
    assert {o.cell for o in generation.outputs(3)} == {0}
    fleet.resume(1)
    wait_for(lambda: fleet.behind() == [1])
    alone = make(2, restarts=0)
    with pytest.raises(ValueError, match="does not replace cells"):
        alone.fleet.resume(0)


class Trainer:
    """An actor of a colocated trainer cell; `fails` names the call in which it is killed."""

    def __init__(self, fails: str = "") -> None:
        self.calls: list[str] = []
        self.fails = fails

    def __getattr__(self, name: str) -> Any:
        return SimpleNamespace(remote=lambda: self._call(name))

    def _call(self, name: str) -> bool:
        self.calls.append(name)
        return name == self.fails


def test_a_failed_colocated_refit_does_not_stop_other_cells_from_offloading() -> None:
    trainers = [Trainer(), Trainer("onload_weights"), Trainer(), Trainer("offload_weights")]
    live = [SimpleNamespace(index=index, actors=[trainer]) for index, trainer in enumerate(trainers)]
    refitted: list[int] = []

    def call_all(command: str, *, cells: list[int], **arguments: Any) -> dict[int, Any]:
        refitted.extend(cells)
        return {index: TimeoutError("late") if index == 2 else {} for index in cells}

    def by_cell(cells: list[Any], call: Callable[[Any, Any], bool], timeout_s: float) -> Any:
        return {}, {cell.index: ConnectionError("the actor died") for cell in cells if call(cell, cell.actors[0])}

    group: Any = SimpleNamespace(live=live, by_cell=by_cell, timeouts=CellTimeouts(refit_s=5))
    generation: Any = SimpleNamespace(
        config=SimpleNamespace(dedicated_model=True),
        call_all=call_all,
        refitted=lambda cell, version: None,
        refit_failed=lambda cell, cause, version: None,
    )
    weights = WeightSync(group, generation)
    causes = {
        result.rollout_cell: result.cause
        for result in weights._colocated(1, {index: Cell(index) for index in range(4)})
    }
    died = "ConnectionError: the actor died"
    assert causes == {0: "", 1: died, 2: "TimeoutError: late", 3: died}
    assert refitted == [0, 2, 3]
    put_away = [index for index, trainer in enumerate(trainers) if "offload_weights" in trainer.calls]
    assert put_away == [0, 3]


class Rank:
    """A fake trainer or rollout actor that records the names of its refit groups in `joined`."""

    def __init__(self) -> None:
        self.joined: list[str] = []
        self.breaks = False

    def __getattr__(self, name: str) -> Any:
        return SimpleNamespace(remote=lambda *arguments, **options: self._call(name, arguments, options))

    def _call(self, name: str, arguments: Any, options: Any) -> Future[Any]:
        if "join_refit_group" in arguments:
            self.joined.append(options["group"]["name"])
        future: Future[Any] = Future()
        if self.breaks and "refit" in arguments:
            future.set_exception(ValueError("no memory"))
        else:
            future.set_result(None)
        return future


def test_a_refit_group_is_built_again_iff_its_processes_changed_or_it_failed() -> None:
    trainers = {index: TrainerCell(index, actors=[Rank(), Rank()]) for index in range(3)}
    meeting: Any = dict(store="host:1", timeouts=CellTimeouts())
    group: Any = SimpleNamespace(cells=trainers, live=list(trainers.values()), **meeting)
    generation: Any = SimpleNamespace(
        config=SimpleNamespace(colocate=False),
        cells={index: RolloutCell(index, [Rank()]) for index in range(3)},
        next_version=lambda version: None,
        refitted=lambda cell, version: None,
        refit_failed=lambda cell, cause, version: None,
    )
    weights = WeightSync(group, generation)

    def joined() -> list[int]:
        """Return how many groups each rollout cell has joined."""
        return [len(cell.leader.joined) for cell in generation.cells.values()]

    def refit() -> dict[int, tuple[int, str]]:
        with Threads():
            return {result.rollout_cell: (result.trainer_cell, result.cause) for result in weights.sync(1)}

    assert refit() == refit() == {0: (0, ""), 1: (1, ""), 2: (2, "")} and joined() == [1, 1, 1]
    generation.cells[1] = RolloutCell(1, [Rank()])
    refit()
    assert joined() == [1, 1, 1], "the replacement's first, nobody else's second"
    generation.cells[2].leader.breaks = True
    assert refit()[2] == (2, "ValueError: no memory")
    generation.cells[2].leader.breaks = False
    assert refit()[2] == (2, "") and joined() == [1, 1, 2]
    group.live = [trainers[0], trainers[2]]
    assert refit() == {0: (0, ""), 1: (2, ""), 2: (2, "")} and joined() == [1, 2, 3]
    names = {name for cell in generation.cells.values() for name in cell.leader.joined}
    assert len(names) == 5, "no name is used twice"


@given(trainers=st.integers(1, 5), rollouts=st.sets(st.integers(0, 9), min_size=1), dead=st.sets(st.integers(0, 4)))
def test_each_rollout_cell_is_paired_with_its_own_trainer_cell_or_the_next_live_one(
    trainers: int, rollouts: set[int], dead: set[int]
) -> None:
    live = set(range(trainers)) - dead
    assume(live)
    pairs = pairing(rollouts, sorted(live), trainers)
    assert sorted(cell for cells in pairs.values() for cell in cells) == sorted(rollouts)
    assert set(pairs) <= live
    for owner, cells in pairs.items():
        for cell in cells:
            home = cell % trainers
            between = range(home, owner) if owner >= home else [*range(home, trainers), *range(owner)]
            assert not live & set(between)  # No live cell lies between the default and the chosen one.


def test_pairing_examples() -> None:
    assert pairing(range(5), [0, 1], 2) == {0: [0, 2, 4], 1: [1, 3]}
    assert pairing(range(4), [0, 3], 4) == {0: [0], 3: [1, 2, 3]}
    assert pairing([3], [0], 4) == {0: [3]}
