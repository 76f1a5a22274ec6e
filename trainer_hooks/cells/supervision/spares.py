"""Warm spares: idle Ray actors that have finished their imports and take over from dead ranks.

A rank's first process is placed by Ray and reports its node and GPUs. A spare runs on that node with the same
environment, but reserves no resources and postpones its constructor, so it selects no GPU. When it takes over, it
adopts the GPUs of the dead process, which the placement group still holds. Without a live spare, Ray starts the
replacement as usual.

An actor class may define two static methods. `preload()` imports what the class would otherwise import late.
`stand_by(*args, **kwargs)` runs only in a spare, with the constructor arguments of a running actor.
"""

from __future__ import annotations

import atexit
import functools
import gc
import logging
import os
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import psutil
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from megatron_rollout.patches import patch
from megatron_rollout.runtime.process import CellProcess
from trainer_hooks.cells.supervision import idle_imports
from trainer_hooks.cells.supervision.hardware import live_nodes
from trainer_hooks.cells.supervision.health import first_line

logger = logging.getLogger(__name__)

#: Seconds after which a warm spare that does not answer counts as dead.
_PING_S = 5.0
#: Seconds between two checks of an idle spare.
_CHECK_S = 60.0
#: A node gets no more spares after its spares were lost this many times in a row.
_LOSSES = 3
#: Spares exit if less than this fraction of a node's memory is available. Ray starts to kill workers at 5 %.
_FREE_MEMORY = 0.1
_KEEP_DEVICES = "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True)
class ActorRequest:
    """The parts of `ray.remote(**declared)(cls).options(**options).remote(*args, **kwargs)`.

    The scheduling strategy in `options` must name a bundle of a placement group.
    """

    cls: type
    declared: Mapping[str, Any]
    options: Mapping[str, Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)

    @property
    def runtime_env(self) -> dict[str, Any]:
        return dict(self.options.get("runtime_env") or self.declared.get("runtime_env") or {})


@dataclass(frozen=True)
class _Assignment:
    """The node, GPUs and resources that Ray assigned to an actor.

    Attributes:
        visible: Its CUDA_VISIBLE_DEVICES if Ray has set that.
        launcher: The command that starts a worker at idle CPU priority on its node, if there is one.
    """

    node: str
    gpus: list[Any]
    resources: dict[str, float]
    visible: str | None
    launcher: str | None = None


@dataclass
class _Rank:
    """A rank that Ray has placed. `report` is the reference to its assignment until that has arrived."""

    request: ActorRequest
    cell_size: int
    report: Any
    assignment: Any = None

    @functools.cached_property
    def kind(self) -> Hashable:
        """A key that is equal for ranks that can use the same spares: same class, environment, node and visible GPUs."""
        return self.request.cls, repr(self.request.runtime_env), self.assignment.node, self.assignment.visible


@dataclass(eq=False)
class _Spare:
    actor: Any
    check: Any
    warm: bool = False
    checked_at: float = 0.0


class WarmSpares:
    """Creates actors, and keeps enough spares on each of their nodes to replace one cell. Thread-safe.

    Args:
        enabled: If false, Ray starts every actor.
        delay_s: Spares start this long after the last actor, so that they do not slow down its start.
        background_s: A new spare uses only idle CPU time for at most this long, where its node allows that.
    """

    def __init__(self, enabled: bool = True, delay_s: float = 10.0, background_s: float = 30.0) -> None:
        self._enabled, self._delay_s = enabled, delay_s
        self._background_s = background_s
        self._ranks: dict[Hashable, _Rank] = {}
        self._idle: dict[Hashable, list[_Spare]] = defaultdict(list)
        self._classes: dict[Hashable, Any] = {}
        self._losses: Counter[Hashable] = Counter()
        self._fill_at: float | None = None
        self._lock = threading.RLock()
        self._closed = threading.Event()
        if enabled:
            atexit.register(self.close)
            threading.Thread(target=self._run, name="warm-spares", daemon=True).start()

    def create(self, requests: Sequence[ActorRequest], cell_size: int, timeout_s: float = 600.0) -> list[Any]:
        """Return one new actor per request. The previous actors in their bundles must have been killed.

        Args:
            requests: Ranks that share a bundle must be requested together. Either all or none of them become spares,
                because Ray does not know which GPUs the spares use.
            cell_size: The most actors of this class that one failure takes down.
            timeout_s: How long to wait for the constructors of spares whose methods may run out of order.
        """
        if not self._enabled:
            return [
                _declare(request.cls, request).options(**request.options).remote(*request.args, **request.kwargs)
                for request in requests
            ]
        strategies = [request.options["scheduling_strategy"] for request in requests]
        keys = [
            (
                request.cls,
                repr(request.runtime_env),
                strategy.placement_group.id,
                strategy.placement_group_bundle_index,
                index,
            )
            for index, (request, strategy) in enumerate(zip(requests, strategies, strict=True))
        ]
        with self._lock:
            self._fill_at = time.monotonic() + self._delay_s
            if not (actors := self._take([self._ranks.get(key) for key in keys])):
                for key, request in zip(keys, requests, strict=True):
                    actors.append(self._actor_class(request).remote(*request.args, **request.kwargs))
                    self._ranks[key] = _Rank(request, cell_size, actors[-1].ray_assignment.remote())
                return actors
            calls = [
                actor.take_over.remote(self._ranks[key].assignment, *request.args, **request.kwargs)
                for actor, key, request in zip(actors, keys, requests, strict=True)
            ]
        if requests[0].declared.get("max_concurrency", 1) > 1:
            ray.wait(calls, num_returns=len(calls), timeout=timeout_s)
        return actors

    def close(self) -> None:
        """Kill the idle spares and start no more. Ray also kills them when this process dies."""
        atexit.unregister(self.close)
        with self._lock:
            self._closed.set()
            for spares in self._idle.values():
                while spares and ray.is_initialized():
                    ray.kill(spares.pop().actor)

    def _take(self, ranks: Sequence[_Rank | None]) -> list[Any]:
        """Remove a spare for each rank from the idle ones and return them, or return [] if any rank has none."""
        kinds = [rank.kind for rank in ranks if rank is not None and rank.assignment is not None]
        if len(kinds) < len(ranks):
            return []
        for kind, needed in Counter(kinds).items():
            warm = [spare for spare in self._idle[kind] if spare.warm]
            for spare in warm:
                spare.check = spare.actor.spare_problem.remote()
            checks = [spare.check for spare in warm]
            silent = ray.wait(checks, num_returns=len(checks), timeout=_PING_S)[1] if checks else []
            self._read_checks(kind, silent)
            if len(self._idle[kind]) < needed:
                return []
        for kind in kinds:
            del self._losses[kind]
        return [self._idle[kind].pop(0).actor for kind in kinds]

    def _run(self) -> None:
        while not self._closed.wait(min(1.0, self._delay_s)):
            with self._lock:
                if self._closed.is_set() or not ray.is_initialized():  # A call would start a new Ray cluster.
                    return
                try:
                    self._read_assignments()
                    for kind in self._idle:
                        self._read_checks(kind)
                    if self._fill_at is not None and time.monotonic() >= self._fill_at:
                        self._fill_at = None
                        self._fill()
                except Exception:  # The run does not depend on spares.
                    logger.exception("Could not maintain the warm spares")

    def _read_assignments(self) -> None:
        for key, rank in list(self._ranks.items()):
            if rank.assignment is None and ray.wait([rank.report], timeout=0)[0]:
                try:
                    rank.assignment = ray.get(rank.report)
                except ray.exceptions.RayError:
                    del self._ranks[key]
                self._fill_at = time.monotonic() + self._delay_s

    def _read_checks(self, kind: Hashable, silent: Sequence[Any] = ()) -> None:
        """Kill the spares that failed their health check or did not answer it, and start the checks that are due.

        `silent` holds the check calls that have timed out.
        """
        problems = {}
        for spare in self._idle[kind]:
            if spare.check is None:
                if time.monotonic() > spare.checked_at + _CHECK_S:
                    spare.check = spare.actor.spare_problem.remote()
            elif spare.check in silent:
                problems[spare] = f"it did not answer within {_PING_S:g} s"
            elif ray.wait([spare.check], timeout=0)[0]:
                try:
                    if problem := ray.get(spare.check):
                        problems[spare], self._losses[kind] = problem, _LOSSES
                except ray.exceptions.RayError as error:
                    problems[spare] = first_line(error)
                spare.check, spare.warm, spare.checked_at = None, True, time.monotonic()
        for spare in problems:
            ray.kill(spare.actor)
            self._idle[kind].remove(spare)
        if problems:
            self._losses[kind] += 1
            self._fill_at = time.monotonic() + self._delay_s
            given_up = self._losses[kind] >= _LOSSES
            final = " Its node gets no new one, so replacements there start more slowly." if given_up else ""
            logger.warning("A warm spare was removed: %s.%s", problems.popitem()[1].rstrip("."), final)

    def _fill(self) -> None:
        nodes, by_kind = live_nodes(), defaultdict(list)
        for rank in self._ranks.values():
            if rank.assignment is not None and rank.assignment.node in nodes and self._losses[rank.kind] < _LOSSES:
                by_kind[rank.kind].append(rank)
        for kind, ranks in by_kind.items():
            while len(self._idle[kind]) < min(len(ranks), max(rank.cell_size for rank in ranks)):
                actor = self._start_spare(ranks[0].request, ranks[0].assignment)
                self._idle[kind].append(_Spare(actor, actor.spare_problem.remote()))

    def _start_spare(self, request: ActorRequest, assignment: _Assignment) -> Any:
        environment = request.runtime_env
        if assignment.visible is not None:  # CUDA reads this variable once, possibly during an import.
            devices = {"CUDA_VISIBLE_DEVICES": assignment.visible, _KEEP_DEVICES: "1"}
            environment["env_vars"] = {**environment.get("env_vars", {}), **devices}
        if assignment.launcher is not None and self._background_s:
            environment["py_executable"] = f"{assignment.launcher} {self._background_s}"
        node = NodeAffinitySchedulingStrategy(assignment.node, soft=False)
        spare = self._actor_class(request, num_cpus=0, num_gpus=0, scheduling_strategy=node, runtime_env=environment)
        return spare.remote(*request.args, spare=True, **request.kwargs)

    def _actor_class(self, request: ActorRequest, **changed: Any) -> Any:
        key = request.cls, repr(request.declared)
        if key not in self._classes:  # Ray stores every declared class until the job ends.
            self._classes[key] = _declare(_deferrable(request.cls), request)
        return self._classes[key].options(**{**request.options, **changed})


def _declare(cls: type, request: ActorRequest) -> Any:
    return ray.remote(**request.declared)(cls) if request.declared else ray.remote(cls)


def _deferrable(cls: Any) -> type:
    """Derive a class whose constructor can be postponed until `take_over`."""

    class Deferrable(cls):
        def __init__(self, *args: Any, spare: bool = False, **kwargs: Any) -> None:
            if spare:
                CellProcess().begin_process()
            if hasattr(cls, "preload"):
                cls.preload()
            gc.freeze()  # The frameworks collect garbage often, which would otherwise walk all imported modules.
            if not spare:
                super().__init__(*args, **kwargs)
                return
            gc.enable()
            if hasattr(cls, "stand_by"):
                cls.stand_by(*args, **kwargs)
            idle_imports.leave(children=False)  # It must answer its checks, while its children may still be importing.

        def take_over(self, assignment: Any, *args: Any, **kwargs: Any) -> None:
            try:
                idle_imports.leave()
                _adopt(assignment)
                super().__init__(*args, **kwargs)
            except Exception:  # As in Ray, an actor dies if its constructor fails.
                logger.exception("A warm spare could not take over from a dead rank, and exits")
                os._exit(1)

        def ray_assignment(self) -> Any:
            return _own_assignment()

        def spare_problem(self) -> str:
            return _problem()

    Deferrable.__name__ = Deferrable.__qualname__ = cls.__name__
    return Deferrable


def _own_assignment() -> _Assignment:
    context, gpus = ray.get_runtime_context(), list(ray.get_gpu_ids())
    visible = os.environ.get("CUDA_VISIBLE_DEVICES") if gpus and os.environ.get(_KEEP_DEVICES, "0") == "0" else None
    launcher = idle_imports.launcher(context.runtime_env)
    return _Assignment(context.get_node_id(), gpus, context.get_assigned_resources(), visible, launcher)


def _adopt(assignment: _Assignment) -> None:
    reason = "A warm spare uses the GPU of the rank that it replaces."
    patch(ray, "get_gpu_ids", lambda: assignment.gpus, reason=reason)
    patch(ray.runtime_context.RuntimeContext, "get_assigned_resources", lambda _: assignment.resources, reason=reason)


def _problem() -> str:
    """Return why this process should not remain a warm spare, or "" if it may.

    The reasons are that it holds GPU memory, or that its node is low on CPU memory.
    """
    if "torch" in sys.modules:
        from megatron_rollout.runtime.device import holds_gpu_memory

        if holds_gpu_memory():
            return "one of its imports allocated GPU memory"
    memory = psutil.virtual_memory()
    if memory.available < _FREE_MEMORY * memory.total:
        return f"less than {100 * _FREE_MEMORY:g} % of its node's memory is available"
    return ""
