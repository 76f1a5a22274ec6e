"""Make a framework create its actors from warm spares, and let the driver abort the start of its train actors."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import ray
from ray import ObjectRef
from ray.actor import ActorHandle

from megatron_rollout.patches import patch
from trainer_hooks.cells.supervision.calls import finished_calls, outcome
from trainer_hooks.cells.supervision.errors import first_error, note_rank, rank_of
from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.spares import ActorRequest, WarmSpares
from trainer_hooks.frameworks.seam.option_view import view


@dataclass(frozen=True)
class CellStart:
    """The start of a cell. Within `supervised`, it applies to the actors that this thread creates.

    Attributes:
        actors: Receives each actor as soon as it is created, so that the caller can kill it.
        check: Called before, during and after the start. It raises to abandon the start.
        spares: Provides the actors. By default, Ray starts them.
        size: The number of ranks in the cell.
        slots: The slot of each rank. The slots may be in several placement groups, whereas the frameworks know only
            one.
    """

    actors: list[ActorHandle] = field(default_factory=list)
    check: Callable[[], None] = lambda: None
    spares: WarmSpares | None = None
    size: int = 1
    slots: Sequence[Slot] = ()

    @contextlib.contextmanager
    def supervised(self) -> Iterator[None]:
        _thread.start = self
        try:
            self.check()
            yield
            self.check()
        finally:
            _thread.start = None


_thread = threading.local()


def _current_start() -> CellStart:
    return getattr(_thread, "start", None) or CellStart()


class RayWithThreads:
    """Replaces `ray` in the framework's module that creates train actors, to give them threads for heartbeats."""

    #: The timeout of `get` in seconds. An actor that Ray cannot place never answers.
    limit_s: float | None = None

    def __getattr__(self, name: str) -> object:
        return getattr(ray, name)

    def get(self, references: ObjectRef | list[ObjectRef]) -> Any:
        deadline = time.monotonic() + (self.limit_s or math.inf)
        while True:
            try:
                return ray.get(references, timeout=2.0)
            except ray.exceptions.GetTimeoutError as error:
                if isinstance(error, ray.exceptions.RayTaskError) or time.monotonic() > deadline:
                    raise
            except Exception as error:
                _note_failed_rank(error, references)
                raise
            _current_start().check()

    def remote(self, **options: object) -> Callable[[type], _ActorClass]:
        from trainer_hooks.cells.ranks.rank import CONCURRENCY  # Imported late because it loads torch.

        return lambda cls: _ActorClass(_create_rank, cls, {**options, "concurrency_groups": CONCURRENCY})


def _note_failed_rank(error: Exception, calls: ObjectRef | list[ObjectRef]) -> None:
    """If `calls` are those to all ranks of a starting cell, store on `error` which rank has failed first."""
    if isinstance(calls, list) and len(calls) == _current_start().size:
        finished = finished_calls(calls, 0.0)
        first = first_error([outcome(call) if call in finished else None for call in calls])
        if first is not None and (rank := rank_of(first)) is not None:
            note_rank(error, rank)


def _create_rank(request: ActorRequest) -> ActorHandle:
    start = _current_start()
    spares = start.spares or WarmSpares(enabled=False)
    if start.slots:
        strategy = start.slots[len(start.actors)].strategy
        request = replace(request, options={**request.options, "scheduling_strategy": strategy})
    (actor,) = spares.create([request], start.size)
    start.actors.append(actor)
    return actor


@dataclass(frozen=True)
class _ActorClass:
    """Imitates Ray's actor class, with `create` in place of the actor's creation."""

    create: Callable[[ActorRequest], ActorHandle]
    cls: type
    declared: Mapping[str, object]
    given: Mapping[str, object] = field(default_factory=dict)

    def options(self, **given: object) -> _ActorClass:
        return replace(self, given=given)

    def remote(self, *args: object, **kwargs: object) -> ActorHandle:
        return self.create(ActorRequest(self.cls, self.declared, self.given, args, kwargs))


class RayWithSpares:
    """Replaces `ray` in a framework's module, so that its engine actors get warm spares."""

    def __init__(self) -> None:
        self._spares = WarmSpares()

    def __getattr__(self, name: str) -> object:
        return getattr(ray, name)

    def remote(self, cls: type | None = None, **declared: object) -> Any:
        if cls is None:
            return lambda cls: self.remote(cls, **declared)
        if hasattr(cls, "stand_by"):
            return _ActorClass(lambda request: self._spares.create([request], 1)[0], cls, declared)
        return ray.remote(**declared)(cls) if declared else ray.remote(cls)


def use_engine_spares(module: str, args: Namespace) -> None:
    """Give warm spares to the Megatron servers that the framework's `module` starts, if the run restarts them."""
    options = view(args)
    if args.max_cell_restarts > 0 and not options.no_warm_spares and not options.rollout_external:
        patch(module, "ray", RayWithSpares(), reason="Dead rollout servers are replaced by warm spares.")
