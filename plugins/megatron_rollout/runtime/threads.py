"""Helpers for threads and queues."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue
from types import TracebackType


def take_all[T](queue: SimpleQueue[T], max_wait_s: float) -> list[T]:
    """Drain a queue, waiting up to `max_wait_s` seconds for the first item."""
    items: list[T] = []
    with contextlib.suppress(Empty):
        items.append(queue.get(timeout=max_wait_s))
        while True:
            items.append(queue.get_nowait())
    return items


def wait_until(holds: Callable[[], object], timeout_s: float, poll_s: float) -> bool:
    """Poll a condition, and return whether it came to hold within `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(poll_s)
    return True


class Background:
    """Runs functions in daemon threads, and calls `on_done` after each."""

    def __init__(self, on_done: Callable[[], None] = lambda: None) -> None:
        self._on_done = on_done

    def __call__[T](self, work: Callable[[], T]) -> Future[T]:
        outcome: Future[T] = Future()

        def run() -> None:
            try:
                outcome.set_result(work())
            except BaseException as error:
                outcome.set_exception(error)
            self._on_done()

        threading.Thread(target=run, daemon=True).start()
        return outcome


in_daemon_thread = Background()


class Threads(ThreadPoolExecutor):
    """A `ThreadPoolExecutor` that does not wait for its threads when the caller is interrupted, so Ctrl-C is prompt."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        interrupted = error is not None and not isinstance(error, Exception)
        self.shutdown(wait=not interrupted, cancel_futures=interrupted)
