"""A batch starts over with a replacement, or waits for one, only if it then ends sooner. Ranks are threads."""

import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cells_threads import batches, split
from dist_utils import wait_for
from train_groups import PATIENT, after, amend_votes, group_of, logged, train, weights, whole

from trainer_hooks.audit import audit
from trainer_hooks.cells.ranks.early_stop import count_stop_points
from trainer_hooks.cells.rejoin import Rejoin
from trainer_hooks.cells.supervision.fleet import State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.events.log import read_events


@pytest.mark.parametrize(
    ("seconds", "stop_points", "rebalance", "at_step", "starts_over"),
    [
        (500.0, 10, True, 0, True),
        (500.0, 10, True, 1, False),
        (500.0, 10, False, 0, False),
        (500.0, 2, True, 0, False),
        (500.0, 0, True, 0, False),
        (0.1, 10, True, 0, False),
    ],
)
def test_a_batch_starts_over_with_a_replacement_only_if_it_ends_sooner(
    seconds, stop_points, rebalance, at_step, starts_over, tmp_path
):
    def sized_split(data, cells):
        return [replace(share, tokens=120 // cells, stop_points=stop_points) for share in split(data, cells)]

    with group_of(2, tmp_path / "log", split=sized_split, rebalance=rebalance) as (group, log):
        data, may_start, is_up = batches(4, 6), threading.Event(), threading.Event()
        survivor, victim = (cell.actors[0].worker for cell in group.live)
        for worker in (survivor, victim):
            amend_votes(worker, lambda _: {"compute_s": seconds})
        train(group, log, 0, data[:2])
        step, next_vote, up, asked = survivor._step, survivor.next_vote, group.up, threading.Event()

        def step_after_the_start(at, samples):
            if at.step_index == at_step:
                assert asked.wait(60.0)  # A real step lasts until the driver waits for its vote.
                may_start.set()
                assert is_up.wait(60.0)
                wait_for(lambda: group._linked or survivor.cells.aborted >= survivor.cells.number)
            step(at, samples)

        survivor._step, survivor.next_vote = step_after_the_start, lambda *args: asked.set() or next_vote(*args)
        group.build, group.up = lambda cell: may_start.wait(60.0), lambda cell: (up(cell), is_up.set())
        victim.die()
        wait_for(lambda: group.cells[1].state is State.STARTING)
        train(group, log, 1, data[2:])
        attempts = [cells for rollout, cells in logged(log, "attempt", "rollout_id", "cells") if rollout == 1]
        assert attempts == ([[0], [0, 1], [0, 1]] if starts_over else [[0], [0]])
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=2)
    assert audit(read_events(tmp_path / "log")).problems == []


@pytest.mark.parametrize(("rebalance", "comes"), [(True, True), (True, False), (False, False)])
def test_a_batch_waits_once_for_a_replacement_if_the_previous_one_came_in_time(rebalance, comes, tmp_path, monkeypatch):
    def sized_split(data, cells):
        return [replace(share, tokens=120 // cells) for share in split(data, cells)]

    with group_of(2, tmp_path / "log", timeouts=PATIENT, split=sized_split, rebalance=rebalance) as (group, log):
        data, may_start, waits = batches(4, 6), threading.Event(), []
        patience_s = group._rejoin.patience_s

        def recording_patience(**batch):
            if not patience_s(**batch):
                return 0.0
            waits.append(batch["joining"])
            if comes:
                may_start.set()
            return 60.0 if comes else 0.01

        def replace_cell_1():
            may_start.clear()
            group.mark_dead(group.cells[1], DeathCause(DeathKind.EXCEPTION, "a test"))
            wait_for(lambda: group.launch_due() or group.cells[1].state is State.STARTING)

        monkeypatch.setattr(group._rejoin, "observe", lambda *_: None)
        Rejoin.observe(group._rejoin, 120, 1000.0)
        group._rejoin.patience_s, group.build = recording_patience, lambda cell: may_start.wait(60.0)
        replace_cell_1()
        train(group, log, 0, data[:1])  # No replacement has been timed yet.
        may_start.set()
        whole(group)
        wait_for(lambda: group._missed_since is None)
        train(group, log, 1, data[1:2])
        replace_cell_1()
        train(group, log, 2, data[2:3])
        train(group, log, 3, data[3:])
        later = [0, 1] if comes else [0]
        assert logged(log, "attempt", "cells") == [([0],), ([0, 1],), (later,), (later,)]
        assert waits == ([1] if rebalance else [])
        may_start.set()
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=4)
    assert audit(read_events(tmp_path / "log")).problems == []


def test_the_wait_for_a_replacement_follows_the_previous_one_and_stays_below_its_gain():
    rejoin, found = Rejoin(), []
    rejoin.observe(1000, 180.0)  # Two cells need 90 s and three need 60 s.
    for late_s in (0.1, 5.0, 20.0, 29.5):
        rejoin.observe_arrival(late_s)
        found.append(rejoin.patience_s(tokens=1000, cells=2, joining=1))
        assert rejoin.patience_s(tokens=1000, cells=3, joining=0) == 0
    assert found == pytest.approx([1, 10, 29, 0])


def test_the_gain_of_starting_over_counts_lost_work_and_ignores_a_slow_first_batch():
    rejoin, batch = Rejoin(), dict(tokens=1000, cells=2, joining=1, stop_points=30)
    assert rejoin.gain_s(elapsed_s=0.0, **batch) == 0
    rejoin.observe(1000, 900.0)
    rejoin.observe(2000, 360.0)
    # Two cells need 90 s and three need 60 s. Stopping takes up to 3 s.
    assert [rejoin.gain_s(elapsed_s=t, **batch) for t in (0.0, 20.0, 26.5, 40.0)] == pytest.approx([27, 7, 0, 0])


def test_schedules_that_cannot_be_interrupted_have_no_stop_points():
    def count(**options):
        return count_stop_points(SimpleNamespace(**{"pipeline_model_parallel_size": 1} | options), [8, 8])

    assert (count(), count(pipeline_model_parallel_size=4)) == (16, 4)
    assert count(virtual_pipeline_model_parallel_size=2) == count(overlap_moe_expert_parallel_comm=True) == 0
