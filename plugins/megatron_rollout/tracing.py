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
    """track: what goes on side by side in one process. begin, end: seconds since the epoch, as all processes have it."""

    track: str
    name: str
    begin: float
    end: float
    details: dict[str, Any]


#: Older ones are forgotten.
_spans: deque[Span] = deque(maxlen=4096)


def add_span(track: str, name: str, begin: float, end: float, **details: Any) -> None:
    """Keep a span that is over; times by `time.time()`."""
    _spans.append(Span(track, name, begin, end, details))


@contextlib.contextmanager
def span(track: str, name: str, **details: Any) -> Iterator[None]:
    """What happens inside is one span."""
    begin = time.time()
    try:
        yield
    finally:
        add_span(track, name, begin, time.time(), **details)


def take_spans() -> list[Span]:
    """The spans since the last call, in the order in which they ended."""
    taken = []
    while _spans:
        taken.append(_spans.popleft())
    return taken
