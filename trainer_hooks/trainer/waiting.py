"""Tell the user what a slow start is waiting for."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def waiting_for(what: Callable[[], str], every_s: float = 15.0) -> Iterator[None]:
    """Print "waiting for" and `what()` every `every_s` seconds until the block ends."""
    began, ended = time.monotonic(), threading.Event()

    def remind() -> None:
        while not ended.wait(every_s):
            print(f"waiting for {what()} ({time.monotonic() - began:.0f} s)", file=sys.stderr)

    threading.Thread(target=remind, name="waiting", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
