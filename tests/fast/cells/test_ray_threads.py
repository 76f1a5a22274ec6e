"""A run waits for its threads that call Ray, because `ray.shutdown` can crash a process in which they still do."""

import threading
from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

from trainer_hooks.cells.supervision.ray_threads import RayThreads
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.slime.driver import updates
from trainer_hooks.frameworks.slime.driver.pool import ServerPool


def test_the_wait_for_stuck_threads_is_bounded():
    threads, release = RayThreads(), threading.Event()
    stuck = [threads.start("stuck", release.wait, 600) for _ in range(3)]
    threads.join(0.05)
    assert all(thread.is_alive() for thread in stuck)
    release.set()
    threads.join(600)
    assert not any(thread.is_alive() for thread in stuck)


def test_the_wait_includes_a_thread_that_starts_meanwhile():
    threads, ended = RayThreads(), []

    def after_a_while(work, *arguments):
        threading.Event().wait(0.2)
        work(*arguments)

    threads.start("first", after_a_while, threads.start, "second", after_a_while, ended.append, "second")
    threads.join(600)
    assert ended == ["second"]


def test_the_end_of_a_run_kills_the_trainers_and_then_waits_for_a_rescue_that_used_them():
    rescuing, killed, order = threading.Event(), threading.Event(), []

    def rescue():
        rescuing.set()
        killed.wait(600)
        threading.Event().wait(0.2)
        order.append("rescue ended")

    pool = ServerPool(Namespace(colocate=True, rollout_manager_timeout=600.0), mock.Mock(), None, mock.Mock())
    pool.control = mock.Mock(report=lambda _: SimpleNamespace(entries=[], incomplete=False, needs_trainer=True))
    cells = object.__new__(updates.UpdatingCells)
    cells.run, cells.timeouts = SimpleNamespace(pool=pool), SimpleNamespace(kill_s=600)
    with mock.patch.object(FrameworkCells, "_end", killed.set):
        pool.watch(rescue)
        assert rescuing.wait(60)
        cells._end()
    assert order == ["rescue ended"]


def watched_pool(monkeypatch, report):
    """Return a pool that polls only at its end, and its event log."""
    monkeypatch.setattr("trainer_hooks.frameworks.slime.driver.pool._POLL_S", 600)
    log = mock.Mock()
    pool = ServerPool(Namespace(colocate=True, rollout_manager_timeout=600.0), mock.Mock(), None, log)
    pool.control = mock.Mock(report=report)
    pool.watch(rescue=print)
    return pool, log


def test_the_events_that_are_queued_at_the_end_of_a_run_are_logged(monkeypatch):
    monkeypatch.setattr("trainer_hooks.frameworks.slime.driver.pool._LAST_POLL_S", 600)
    entries = [("generation_ended", {"scores": {"aime": 0.375}})]
    pool, log = watched_pool(monkeypatch, lambda _: SimpleNamespace(entries=entries))
    pool.finish()
    log.append.assert_called_once_with("generation_ended", scores={"aime": 0.375})


def test_a_hanging_manager_does_not_hold_up_the_end_and_its_late_events_are_dropped(monkeypatch):
    monkeypatch.setattr("trainer_hooks.frameworks.slime.driver.pool._LAST_POLL_S", 0.05)
    answers = threading.Event()
    pool, log = watched_pool(monkeypatch, lambda _: answers.wait(600) and SimpleNamespace(entries=[("phase", {})]))
    pool.finish()
    answers.set()
    pool.threads.join(60)
    log.append.assert_not_called()
