"""Background threads that call Ray. The process can crash if Ray shuts down during one of their calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable


class RayThreads:
    """Daemon threads for which their owner waits before the process ends."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()

    def start[*Ts](self, name: str, work: Callable[[*Ts], object], *arguments: *Ts) -> threading.Thread:
        """Run `work` in a new thread, and return that."""
        thread = threading.Thread(target=work, args=arguments, name=name, daemon=True)
        with self._lock:
            thread.start()
            self._threads = [*(one for one in self._threads if one.is_alive()), thread]
        return thread

    def join(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds in all for the threads that were started so far."""
        deadline = time.monotonic() + timeout_s
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
