"""Background threads that call Ray. The process can crash if Ray shuts down during one of their calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable


class RayThreads:
    """Starts daemon threads that call Ray, and lets their owner wait for them before Ray shuts down."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()

    def start[*Ts](self, name: str, work: Callable[[*Ts], object], *arguments: *Ts) -> threading.Thread:
        """Run `work(*arguments)` in a new daemon thread, and return the thread."""
        thread = threading.Thread(target=work, args=arguments, name=name, daemon=True)
        with self._lock:
            thread.start()
            self._threads = [*(running for running in self._threads if running.is_alive()), thread]
        return thread

    def join(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds in all for the threads, including those that start meanwhile."""
        deadline = time.monotonic() + timeout_s
        while (thread := self._running()) and (left_s := deadline - time.monotonic()) > 0:
            thread.join(left_s)

    def _running(self) -> threading.Thread | None:
        with self._lock:  # A thread runs before `start` has listed it.
            return next((thread for thread in self._threads if thread.is_alive()), None)
