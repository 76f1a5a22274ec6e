"""Make a framework's own train group create cell actors, with a start that can be abandoned."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import ray

from trainer_hooks.cells.rank import CONCURRENCY

_current = threading.local()


@contextlib.contextmanager
def starting(actors: list[Any], check: Callable[[], None]) -> Iterator[None]:
    """Supervise the start of a cell in this thread.

    Args:
        actors: Receives each actor as soon as it is created, so that the caller can kill it.
        check: Called before, during and after the start. It raises to abandon the start.
    """
    _current.actors, _current.check = actors, check
    try:
        check()
        yield
        check()
    finally:
        vars(_current).clear()


class RayWithThreads:
    """Replaces `ray` in the framework's module that creates train actors, to give them threads for heartbeats."""

    #: The timeout of `get` in seconds. An actor that Ray cannot place never answers.
    limit_s: float | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(ray, name)

    def get(self, references: Any) -> Any:
        deadline = time.monotonic() + (self.limit_s or math.inf)
        while True:
            try:
                return ray.get(references, timeout=2.0)
            except ray.exceptions.GetTimeoutError as error:
                if isinstance(error, ray.exceptions.RayTaskError) or time.monotonic() > deadline:
                    raise
            getattr(_current, "check", lambda: None)()

    def remote(self, **options: Any) -> Any:
        return lambda cls: _recording(ray.remote(**options, concurrency_groups=CONCURRENCY)(cls))


def _recording(actor_class: Any) -> Any:
    def remote(*args: Any, **kwargs: Any) -> Any:
        actor = actor_class.remote(*args, **kwargs)
        getattr(_current, "actors", []).append(actor)
        return actor

    return SimpleNamespace(remote=remote, options=lambda **options: _recording(actor_class.options(**options)))
