"""Helpers for threads and queues."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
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


class Threads(ThreadPoolExecutor):
    """A `ThreadPoolExecutor` that does not wait for its threads when the caller is interrupted, so Ctrl-C is prompt."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        interrupted = error is not None and not isinstance(error, Exception)
        self.shutdown(wait=not interrupted, cancel_futures=interrupted)
