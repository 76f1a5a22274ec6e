"""Lightweight, always-on tracing of time spans for the profiling timeline."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Span:
    """A named interval in Unix time. Concurrent activities of one process use different tracks."""

    track: str
    name: str
    begin: float
    end: float
    details: dict[str, Any]


#: A ring buffer of the most recent spans.
_spans: deque[Span] = deque(maxlen=4096)


def add_span(track: str, name: str, begin: float, end: float, **details: Any) -> None:
    """Record a finished span. `begin` and `end` come from `time.time()`."""
    _spans.append(Span(track, name, begin, end, details))


@contextlib.contextmanager
def span(track: str, name: str, **details: Any) -> Iterator[None]:
    begin = time.time()
    try:
        yield
    finally:
        add_span(track, name, begin, time.time(), **details)


def take_spans() -> list[Span]:
    """Return and clear the recorded spans, ordered by their end."""
    return [_spans.popleft() for _ in range(len(_spans))]  # Other threads may append meanwhile.
