"""Pass a call's results from the step loop to the event loop with few wake-ups, because both share the GIL."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque


class Inbox[T]:
    """A queue from any thread to one consumer on the current event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._items: deque[T] = deque()
        self._wake = asyncio.Event()
        self._starved = False  # The consumer's pause is over and it waits for any item.

    def put(self, item: T, *, urgent: bool) -> None:
        """Add an item. While the consumer pauses, only an `urgent` item wakes it."""
        self._items.append(item)
        if urgent or self._starved:
            self._starved = False
            with contextlib.suppress(RuntimeError):  # The server has stopped and closed its loop.
                self._loop.call_soon_threadsafe(self._wake.set)

    async def take(self, pause_s: float = 0.0) -> list[T]:
        """Let items accumulate for `pause_s`, wait until there is at least one, and return all of them."""
        if pause_s:
            timer = self._loop.call_later(pause_s, self._wake.set)
            await self._wake.wait()
            timer.cancel()
        while True:
            self._wake.clear()
            self._starved = True  # Set before the check, so that a concurrent `put` is never missed.
            if self._items:
                self._starved = False
                return [self._items.popleft() for _ in range(len(self._items))]
            await self._wake.wait()
