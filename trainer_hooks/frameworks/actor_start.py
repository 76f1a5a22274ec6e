"""Make a framework create its actors from warm spares, and its train actors with a start that can be abandoned."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import ray

from megatron_rollout.patches import patch
from trainer_hooks.cells.spares import ActorRequest, WarmSpares

_current = threading.local()


@contextlib.contextmanager
def starting(
    actors: list[Any], check: Callable[[], None], spares: WarmSpares | None = None, size: int = 1
) -> Iterator[None]:
    """Supervise the start of a cell in this thread.

    Args:
        actors: Receives each actor as soon as it is created, so that the caller can kill it.
        check: Called before, during and after the start. It raises to abandon the start.
        spares: Provides the actors. By default, Ray starts them.
        size: The number of ranks in the cell.
    """
    vars(_current).update(actors=actors, check=check, spares=spares, size=size)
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
        from trainer_hooks.cells.rank import CONCURRENCY  # Imported late because it loads torch.

        return lambda cls: _actor_class(_create_rank, cls, {**options, "concurrency_groups": CONCURRENCY}, {})


def _create_rank(request: ActorRequest) -> Any:
    spares = getattr(_current, "spares", None) or WarmSpares(enabled=False)
    (actor,) = spares.create([request], getattr(_current, "size", 1))
    getattr(_current, "actors", []).append(actor)
    return actor


def _actor_class(create: Callable[[ActorRequest], Any], cls: type, declared: Any, options: Any) -> Any:
    """Imitate Ray's actor class, with `create` in place of the actor's creation."""
    return SimpleNamespace(
        remote=lambda *args, **kwargs: create(ActorRequest(cls, declared, options, args, kwargs)),
        options=lambda **given: _actor_class(create, cls, declared, given),
    )


class RayWithSpares:
    """Replaces `ray` in a framework's module, so that its actors get warm spares.

    Args:
        cell_size: Returns how many actors of a class one failure takes down, or 0 if the class needs no spares.
    """

    def __init__(self, cell_size: Callable[[type], int]) -> None:
        self._cell_size = cell_size
        self._spares = WarmSpares()

    def __getattr__(self, name: str) -> Any:
        return getattr(ray, name)

    def remote(self, cls: Any = None, **declared: Any) -> Any:
        if cls is None:
            return lambda cls: self.remote(cls, **declared)
        if size := self._cell_size(cls):
            return _actor_class(lambda request: self._spares.create([request], size)[0], cls, declared, {})
        return ray.remote(**declared)(cls) if declared else ray.remote(cls)


def use_engine_spares(module: str, args: Any) -> None:
    """Give warm spares to the Megatron servers that the framework's `module` starts, if the run restarts them."""
    restarts = args.max_cell_restarts > 0 if args.num_trainer_cells else args.use_fault_tolerance
    if restarts and not getattr(args, "no_warm_spares", False) and not args.rollout_external:
        with_spares = RayWithSpares(lambda cls: int(hasattr(cls, "stand_by")))
        patch(module, "ray", with_spares, reason="Dead rollout servers are replaced by warm spares.")
