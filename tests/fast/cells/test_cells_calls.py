"""The driver's calls and threads grow with the number of cells at most, and failures of any rank still reach it."""

import threading
from collections import Counter
from dataclasses import replace

import pytest
from cells_threads import RANK, Worker, batches
from train_groups import PATIENT, after, group_of, train, weights

from trainer_hooks.cells.supervision import calls
from trainer_hooks.cells.supervision.health import DeathKind

NO_HEARTBEATS = replace(PATIENT, heartbeat_s=600.0)


def test_votes_and_aborts_take_one_call_per_cell_and_no_thread(tmp_path, monkeypatch):
    made, threads, call, start = Counter(), set(), Worker.call, threading.Thread.start

    def counted(worker, name, *args):
        made[name] += threading.current_thread().name != RANK
        return call(worker, name, *args)

    with group_of(3, tmp_path / "log", ranks=4, timeouts=NO_HEARTBEATS) as (group, log):
        group.form_quorum()
        monkeypatch.setattr(Worker, "call", counted)
        monkeypatch.setattr(threading.Thread, "start", lambda thread: (threads.add(thread.name), start(thread)))
        train(group, log, 0, batches(5, 6))
        group._abort("a test")
        assert +made == {"train": 3 * 4, "cell_votes": 3 * (5 + 1), "abort_cell": 3}
        assert threads == {RANK}


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("moment", ["backward", "before_vote", "before_step"])
def test_the_death_of_any_rank_is_noticed_without_heartbeats(rank, moment, tmp_path):
    with group_of(2, tmp_path / "log", ranks=3, timeouts=NO_HEARTBEATS) as (group, log):
        group.cells[1].actors[rank].worker.arm(moment, "SIGKILL", after=1)
        train(group, log, 0, data := batches(3, 5))
        assert weights(group) == {0: after(data)}
        assert group.cells[1].cause.kind is DeathKind.EXIT


@pytest.mark.parametrize(("raises", "hangs"), [(0, 1), (1, 0)])
def test_a_cell_is_killed_if_one_rank_stays_blocked_after_another_raised(raises, hangs, tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "_GRACE_S", 0.05)
    with group_of(2, tmp_path / "log", ranks=2, timeouts=NO_HEARTBEATS) as (group, log):
        group.cells[1].actors[raises].worker.arm("backward", "exception")
        group.cells[1].actors[hangs].worker.arm("backward", "hang")
        train(group, log, 0, data := batches(1, 5))
        assert weights(group) == {0: after(data)}
        assert str(group.cells[1].cause).startswith(f"exception: rank {raises}: InjectedFault")
