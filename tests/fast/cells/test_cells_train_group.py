"""Under any injected failure, every step is applied exactly once with all of its samples."""

from __future__ import annotations

import itertools
import random
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cells_threads import batches
from dist_utils import wait_for
from train_groups import PATIENT, QUICK, after, group_of, train, weights, whole

from megatron_rollout.runtime import ray_utils
from trainer_hooks.audit import audit
from trainer_hooks.cells.quorum import NoLiveCells, Step
from trainer_hooks.cells.supervision.fleet import State
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.events.log import read_events

MOMENTS = ("backward", "in_reduce", "after_reduce", "before_vote", "before_step", "after_step")
BEFORE_THE_DECISION = MOMENTS[:4]
HOWS = ("SIGKILL", "SIGSTOP", "exception")


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(24))
def test_random_faults_leave_weights_and_audit_correct(seed: int, tmp_path: Path) -> None:
    """In each call, up to all cells but one fail at random injection points, and sometimes a heal fails too."""
    rng = random.Random(seed)
    cells, rollouts, steps, samples = rng.choice([2, 3, 4]), 6, rng.choice([1, 3]), rng.choice([1, 5, 16])
    with group_of(cells, tmp_path / "log", wait=rng.random() < 0.5, timeouts=QUICK) as (group, log):
        expected = 1
        data = batches(rollouts * steps, samples)
        for rollout_id in range(rollouts):
            whole(group)
            for cell in rng.sample(range(cells), rng.randrange(cells)):
                worker = group.cells[cell].actors[0].worker
                worker.arm(rng.choice(MOMENTS), rng.choice(HOWS), after=rng.randrange(steps))
            if rng.random() < 0.3:
                healed: set[int] = set()

                def break_heal(cell: Any, source: Any, healed: set[int] = healed) -> None:
                    if not healed:
                        healed.add(cell.index)
                        cell.actors[0].worker.arm("heal_destination", rng.choice(HOWS))

                group.on_heal = break_heal
            now = data[rollout_id * steps :][:steps]
            train(group, log, rollout_id, now)
            expected = after(now, expected)
            assert set(weights(group).values()) == {expected}
        whole(group)
        assert weights(group) == dict.fromkeys(range(cells), expected)
        log.append("run_finished", rollouts=rollouts)
    assert audit(read_events(tmp_path / "log")).problems == []


@pytest.mark.parametrize(("moment", "how"), list(itertools.product(MOMENTS, HOWS)))
def test_second_cell_fails_at_every_injection_point(moment: str, how: str, tmp_path: Path) -> None:
    """One rank fails in a group of two cells with two ranks each."""
    timeouts = QUICK if how == "SIGSTOP" else PATIENT
    with group_of(2, tmp_path / "log", ranks=2, timeouts=timeouts) as (group, log):
        data = batches(1, 5)
        group.cells[0].actors[1].worker.arm(moment, how)
        train(group, log, 0, data)
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=1)
    report = audit(read_events(tmp_path / "log"))
    assert report.problems == []
    survives = how == "exception" and moment in BEFORE_THE_DECISION
    assert report.counts.get("heals", 0) == (0 if survives else 1)


@pytest.mark.parametrize(
    ("moment", "how", "step"), list(itertools.product(MOMENTS, ["SIGKILL", "exception"], range(3)))
)
def test_committed_steps_are_not_repeated(moment: str, how: str, step: int, tmp_path: Path) -> None:
    """One of three cells fails during one of the three steps of a call."""
    with group_of(3, tmp_path / "log", timeouts=PATIENT) as (group, log):
        data = batches(3, 7)
        group.cells[1].actors[0].worker.arm(moment, how, after=step)
        answers = train(group, log, 0, data)
        whole(group)
        assert weights(group) == dict.fromkeys(range(3), after(data))
        log.append("run_finished", rollouts=1)
    events = read_events(tmp_path / "log")
    assert audit(events).problems == []
    committed = [(e["step_index"], sorted(e["samples"])) for e in events if e.kind == "committed"]
    assert committed == list(enumerate(data))
    shows = step if moment in BEFORE_THE_DECISION else step + 1
    assert [e["step_index"] for e in events if e.get("decision") == "discard"] == ([shows] if shows < 3 else [])
    assert answers[0] == [3 - shows if shows < 3 else 3], "what was begun again went on from there"


def test_a_cell_dies_between_its_last_step_and_its_answer(tmp_path: Path) -> None:
    with group_of(2, tmp_path / "log", timeouts=PATIENT) as (group, log):
        data = batches(2, 5)
        worker = group.cells[0].actors[0].worker
        worker.arm("answer", "hang")
        log.listeners.append(lambda e: worker.die() if e.kind == "committed" and e["step_index"] == 1 else None)
        assert train(group, log, 0, data) == {1: [2]}
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=1)
    assert audit(read_events(tmp_path / "log")).problems == []


def test_a_replacement_that_hangs_in_its_heal_gets_only_what_earlier_heals_suggest(tmp_path: Path) -> None:
    timeouts = replace(PATIENT, progress_margin_s=1.0, progress_s=1200.0)
    with group_of(2, tmp_path / "log", timeouts=timeouts) as (group, log):
        data = batches(2, 5)
        heals = itertools.count()
        group.on_heal = lambda cell, _: next(heals) == 1 and cell.actors[0].worker.arm("heal_destination", "hang")
        for rollout_id in range(2):
            group.cells[1].actors[0].worker.arm("backward", "SIGKILL")
            train(group, log, rollout_id, data[rollout_id:][:1])
            whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
    deaths = [event for event in read_events(tmp_path / "log") if event.kind == "cell_dead"]
    assert [(event["cell"], event["cause"]) for event in deaths] == [(1, "exit"), (1, "exit"), (1, "hang")]
    assert "in phase 'heal'" in deaths[-1]["detail"]


def test_a_source_that_dies_while_it_heals_another_is_replaced_by_another(tmp_path: Path) -> None:
    with group_of(3, tmp_path / "log") as (group, log):
        data = batches(1, 5)
        broken: list[int] = []

        def break_source(cell: Any, source: Any) -> None:
            if not broken:
                broken.append(source.index)
                source.actors[0].worker.arm("heal_source", "SIGKILL")

        group.on_heal = break_source
        group.cells[2].actors[0].worker.arm("backward", "SIGKILL")
        train(group, log, 0, data)
        whole(group)
        assert weights(group) == dict.fromkeys(range(3), after(data))
    events = read_events(tmp_path / "log")
    failed = [(e["cell"], e["source"]) for e in events if e.kind == "heal_failed"]
    assert failed == [(2, broken[0])]
    healed = {e["cell"]: e["source"] for e in events if e.kind == "heal" and e["source"] is not None}
    assert healed.keys() == {2, broken[0]}
    # Either replacement may be healed first. Only the survivor can heal that one, which may then heal the other.
    first, second = healed
    survivor = 1 - broken[0]
    assert healed[first] == survivor and healed[second] in (survivor, first)


def test_losing_all_cells_after_a_commit_raises(tmp_path: Path) -> None:
    """All cells vote to commit, and then die before they apply the step."""
    with group_of(2, tmp_path / "log") as (group, log):
        data = batches(1, 5)
        for cell in group.cells.values():
            cell.actors[0].worker.arm("before_step", "SIGKILL")
        with pytest.raises(NoLiveCells, match="no cell could apply it"):
            train(group, log, 0, data)


def test_a_replacement_that_dies_before_joining_does_not_affect_the_quorum(tmp_path: Path) -> None:
    """The replacement starts and dies while the last live cell is training."""
    with group_of(2, tmp_path / "log") as (group, log):
        data = batches(2, 5)
        may_start = threading.Event()
        make = group._make_actors

        def slow(cell: int) -> Any:
            may_start.wait(120.0)
            return make(cell)

        group._make_actors = slow
        group.cells[1].actors[0].worker.arm("backward", "SIGKILL")
        train(group, log, 0, data[:1])

        def die() -> None:
            may_start.set()
            wait_for(lambda: group.cells[1].state is State.EMPTY)
            may_start.clear()
            group.cells[1].actors[0].worker.die()
            wait_for(lambda: group.cells[1].state is not State.EMPTY)

        group.on_split = die
        train(group, log, 1, data[1:])
        assert list(weights(group)) == [0]
        may_start.set()
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=2)
    assert audit(read_events(tmp_path / "log")).problems == []


def test_gather_waits_for_a_cell_that_starts_right_after_the_heals(tmp_path: Path) -> None:
    with group_of(2, tmp_path / "log", timeouts=PATIENT) as (group, _):
        may_start, heal = threading.Event(), group.heal_replacements

        def heal_too_early() -> None:
            heal()
            may_start.set()
            wait_for(lambda: group.cells[1].alive)

        group.build = lambda cell: may_start.wait(120.0)
        group.heal_replacements = heal_too_early
        group.cells[1].actors[0].worker.die()
        wait_for(lambda: group.cells[1].state is State.STARTING)
        group.gather(wait=True)
        assert list(weights(group)) == [0, 1]


def test_a_stop_ends_the_wait_for_a_replacement_and_the_survivor_finishes_the_rollout(tmp_path: Path) -> None:
    may_start, stop = threading.Event(), threading.Event()
    with group_of(2, tmp_path / "log", wait=True, is_stopping=stop.is_set) as (group, log):
        group.build = lambda cell: may_start.wait(120.0)
        group.cells[1].actors[0].worker.arm("before_vote", "SIGKILL", after=1)
        log.listeners.append(lambda event: event.kind == "cell_restarted" and threading.Timer(0.1, stop.set).start())
        train(group, log, 0, data := batches(3, 5))
        assert stop.is_set() and group.cells[1].state is State.STARTING
        assert weights(group) == {0: after(data)}
        log.append("launch_ended", outcome="stopped", cause="SIGTERM", saved=0)
        group.close()
        may_start.set()
    assert audit(read_events(tmp_path / "log")).problems == []


def test_a_cell_that_is_suspended_while_it_starts_leaves_nothing_behind(tmp_path: Path) -> None:
    with group_of(2, tmp_path / "log") as (group, _):
        may_start, made = threading.Event(), []
        make = group._make_actors

        def slow(cell: int) -> Any:
            may_start.wait(120.0)
            made.append(make(cell))
            return made[-1]

        group._make_actors = slow
        group.cells[1].actors[0].worker.die()
        wait_for(lambda: group.cells[1].state is State.STARTING)
        group.suspend(1)
        may_start.set()
        wait_for(lambda: group.cells[1].state is State.SUSPENDED and made and made[0][0].worker.dead.is_set())
        assert made[0][0].worker.dead.is_set()
        with pytest.raises(ValueError, match="last that holds"):
            group.suspend(0)
        group.resume(1)
        whole(group)
        assert len(weights(group)) == 2


def test_replacement_waits_until_the_dead_processes_have_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with group_of(2, tmp_path / "log") as (group, _):
        kill, stuck = ray_utils.kill_actors, threading.Event()

        def hold(actors: Any, pids: Any, timeout_s: float) -> None:
            if not stuck.is_set():
                raise TimeoutError("processes [7] are still there")
            kill(actors, pids, timeout_s)

        monkeypatch.setattr(ray_utils, "kill_actors", hold)
        downs: list[int] = []
        group.on_down = lambda cell, cause: downs.append(cell.index)
        group.cells[1].actors[0].worker.die()
        wait_for(lambda: downs == [1])
        time.sleep(0.1)
        assert group.cells[1].state is State.DEAD
        stuck.set()
        whole(group)
        assert downs == [1] and len(weights(group)) == 2


def test_a_deterministic_failure_is_not_retried_forever(tmp_path: Path) -> None:
    with group_of(2, tmp_path / "log") as (group, log):

        def broken(step: Step, samples: Any) -> None:
            raise KeyError("the batch has no column 'advantages'")

        for cell in group.cells.values():
            cell.actors[0].worker._step = broken
        data = batches(1, 5)
        with pytest.raises(StepFailed, match="fails whenever it is tried: .*no column 'advantages'") as caught:
            train(group, log, 0, data)
        assert isinstance(caught.value, NoLiveCells), "new processes may not have the error"
        assert [c.index for c in group.live] == [0, 1]
    assert sum(e.kind == "attempt" for e in read_events(tmp_path / "log")) <= 6


def test_a_gpu_fault_outside_a_step_moves_the_work_to_another_cell(tmp_path):
    def save(message):
        raise RuntimeError(message)

    with group_of(2, tmp_path / "log") as (group, _):
        first, second = group.live
        first.actors[0].worker.save, second.actors[0].worker.save = save, lambda _: "saved"
        with pytest.raises(Exception, match="No space left"):
            group.on_one(lambda actor: actor.save.remote("No space left on device"), 60)
        assert first.alive
        fault = "CUDA error: uncorrectable ECC error encountered"
        assert group.on_one(lambda actor: actor.save.remote(fault), 60) == (second, ["saved"])
        assert not first.alive
