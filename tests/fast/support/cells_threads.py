"""Run the real `TrainGroup` in milliseconds, with threads in place of processes.

`with Threads() as threads` replaces the driver's Ray calls, the cross-cell group and the fault points with in-process
fakes. On exit it waits for the driver's threads, so none of them reaches the real functions. `Worker` is a real
`CellRank` whose weights are one number that depends on every step, their order and all samples.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError, wait
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
import ray
import torch
from dist_utils import wait_for

from megatron_rollout.runtime.fault_injection import InjectedFault
from trainer_hooks.cells.quorum import Step
from trainer_hooks.cells.ranks import rank as cell_rank
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.train_group import Share

T = TypeVar("T")
#: Name of the threads that stand in for processes.
RANK = "rank"


class Killed(BaseException):
    """Raised to end a thread whose simulated process has died."""


class Actor:
    """A fake Ray actor handle for a `Worker`."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker

    def __getattr__(self, name: str) -> Any:
        return SimpleNamespace(remote=lambda *args, **kw: self.worker.call(name, *args, **kw))


class Threads:
    """A fake cluster that holds the data which its members exchange, and replaces Ray's functions."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.met: dict[Any, dict[int, Any]] = {}
        self.closed: set[Any] = set()
        self.here = threading.local()
        self._patches = pytest.MonkeyPatch()

    def __enter__(self) -> Threads:
        self._before = threading.enumerate()
        patch = self._patches.setattr
        patch(ray, "get", self._get)
        patch(ray, "wait", self._wait)
        patch(ray, "put", lambda value: value)
        patch(ray, "kill", lambda actor, no_restart: actor.worker.die())
        patch(cell_rank, "fault_point", lambda moment: self.here.worker.break_at(moment))
        patch(cell_rank, "CrossCellGroup", lambda *place, **link: Link(self, place, **link))
        return self

    def __exit__(self, *error: object) -> None:
        """Wait for the driver's threads. The test must have closed its fleets and dispatchers."""
        try:
            wait_for(lambda: all(t in self._before or t.name == RANK for t in threading.enumerate()))
        finally:
            self._patches.undo()

    @staticmethod
    def _get(references: Any, timeout: float | None = None) -> Any:
        many = references if isinstance(references, list) else [references]
        end = None if timeout is None else time.monotonic() + timeout
        results = []
        for one in many:
            try:
                results.append(one.result(None if end is None else max(0.0, end - time.monotonic())))
            except TimeoutError as late:
                if one.done():
                    raise
                raise ray.exceptions.GetTimeoutError("not yet") from late
        return results if isinstance(references, list) else results[0]

    @staticmethod
    def _wait(references: Sequence[Any], *, num_returns: int = 1, timeout: float | None = None) -> Any:
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            done = [r for r in references if r.done()]
            left = None if end is None else end - time.monotonic()
            if len(done) >= num_returns or (left is not None and left <= 0):
                return done[:num_returns], [r for r in references if r not in done[:num_returns]]
            wait([r for r in references if not r.done()], left, return_when="FIRST_COMPLETED")

    def actors(self, ranks: int = 1) -> list[Actor]:
        return [Actor(Worker(self)) for _ in range(ranks)]


class Link:
    """A fake `CrossCellGroup`. Its `place` is (role, Megatron rank)."""

    def __init__(self, threads: Threads, place: tuple[Any, ...], *, progress: Callable[[], None], **_: Any) -> None:
        self.threads = threads
        self.worker: Worker = threads.here.worker
        self.place = place
        self.progress = progress
        self.waiting = False
        self.rank = self.world = 0
        self.number = self.aborted = -1
        self.counts: dict[Any, Any] = {}

    def configure(self, store: str, number: int, rank: int, world: int) -> None:
        self.number, self.rank, self.world, self.counts = number, rank, world, {}
        self._all("formed")

    def all_reduce(self, tensors: Sequence[torch.Tensor]) -> None:
        parts = self._all([tensor.clone() for tensor in tensors])
        for tensor, summands in zip(tensors, zip(*parts, strict=True), strict=True):
            tensor.copy_(torch.stack(summands).sum(0))
        self.progress()

    def send(self, tensor: torch.Tensor, peer: int) -> None:
        self._put(("to", peer), tensor.clone())

    def receive(self, tensor: torch.Tensor, peer: int) -> None:
        tensor.copy_(self._until(self._next(("to", self.rank)), 1)[peer])

    def abort(self, reason: str, through: int) -> None:
        with self.threads.changed:
            self.aborted = max(self.aborted, through)
            self.threads.changed.notify_all()

    def close(self) -> None:
        with self.threads.changed:
            self.threads.closed.add((self.place, self.number))
            self.threads.changed.notify_all()

    def _all(self, value: Any) -> list[Any]:
        """All-gather `value`, and return the results in rank order."""
        return [part for _, part in sorted(self._until(self._put("all", value), self.world).items())]

    def _next(self, what: Any) -> Any:
        """Return the key of the next exchange of this kind."""
        self.counts[what] = self.counts.get(what, 0) + 1
        return self.place, self.number, what, self.counts[what]

    def _put(self, what: Any, value: Any) -> Any:
        place = self._next(what)
        with self.threads.changed:
            self._check(place)
            self.threads.met.setdefault(place, {})[self.rank] = value
            self.threads.changed.notify_all()
        return place

    def _until(self, place: Any, count: int) -> dict[int, Any]:
        def left() -> bool:
            return (self.place, self.number) in self.threads.closed

        def ended() -> bool:
            return self.number <= self.aborted or self.worker.dead.is_set() or left()

        with self.threads.changed:
            parts = self.threads.met.setdefault(place, {})
            self.waiting = True
            self.threads.changed.wait_for(lambda: len(parts) == count or ended(), 30.0)
            self.waiting = False
            if len(parts) < count:
                self._check(place)
                raise GroupError(f"{place}: only ranks {sorted(parts)} came")
            return dict(parts)

    def _check(self, place: Any) -> None:
        if self.worker.dead.is_set():
            raise Killed
        if self.number <= self.aborted:
            raise GroupError(f"{place} was aborted")


class Worker(CellRank):
    """One trainer rank, which runs in a thread."""

    def __init__(self, threads: Threads) -> None:
        self.threads = threads
        self.armed: dict[str, tuple[str, int]] = {}
        self.dead = threading.Event()
        self.stopped = False
        self.calls: list[Future[Any]] = []
        self.order = threading.RLock()
        self.weights = 1

    # -- simulated process and actor behavior ---------------------------------------------------------------------

    def call(self, name: str, *args: Any, **kw: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self.calls.append(future)
        if self.dead.is_set():
            future.set_exception(ray.exceptions.ActorDiedError())
        elif name == "beat" and not self.stopped:  # Answer immediately, so that a busy machine misses no heartbeat.
            future.set_result(self.beat())
        elif not self.stopped:
            work = future, getattr(self, name), args, kw
            threading.Thread(target=self._run, args=work, name=RANK, daemon=True).start()
        return future

    def _run(self, future: Future[Any], method: Callable[..., Any], args: Any, kw: Any) -> None:
        self.threads.here.worker = self
        try:
            result, error = method(*args, **kw), None
        except Killed:
            return
        except Exception as caught:
            result, error = None, caught
        if self.stopped and not self.dead.is_set():
            return
        with contextlib.suppress(InvalidStateError):  # The worker has died in the meantime.
            future.set_result(result) if error is None else future.set_exception(error)

    def die(self) -> None:
        self.dead.set()
        with self.threads.changed:
            self.threads.changed.notify_all()
        for call in self.calls:
            if not call.done():
                with contextlib.suppress(InvalidStateError):
                    call.set_exception(ray.exceptions.ActorDiedError())

    def arm(self, moment: str, how: str, after: int = 0) -> None:
        """Fail once at the injection point `moment`, after passing it `after` times.

        `how` may also be "hang", which blocks only the thread that reaches the point.
        """
        self.armed[moment] = (how, after)

    def break_at(self, moment: str) -> None:
        if self.dead.is_set():
            raise Killed
        how, after = self.armed.pop(moment, ("", 0))
        if after:
            self.armed[moment] = (how, after - 1)
            return
        if how == "exception":
            raise InjectedFault(f"injected at {moment!r}")
        if how == "SIGKILL":
            self.die()
        if how == "SIGSTOP":
            self.stopped = True
        if how:
            self.dead.wait(60.0)
            raise Killed

    def identity(self) -> tuple[str, int]:
        return "elsewhere", 1

    def serve_world_store(self, timeout_s: float) -> tuple[str, int]:
        return "elsewhere", 1

    def join_world(self, host: str, port: int, rank: int, size: int, timeout_s: float) -> None:
        self.world_rank = rank

    def start_rollout(self, spec: Any, *, cell: int, timeout_s: float, seed: int) -> None: ...

    # -- trainer methods ------------------------------------------------------------------------------------------

    def start_trainer(self, spec: Any, *, cell: int, timeouts: CellTimeouts) -> None:
        self.join_cells(spec.role, cell, self.world_rank, timeouts, host="nowhere")

    def in_order(self, work: Callable[[], T]) -> T:
        with self.order:
            return work()

    def state(self) -> Any:
        return {"weights": torch.tensor([self.weights])}

    def load_state(self, state: Any) -> None:
        self.weights = int(state["weights"])

    def train(self, number: int, steps: Sequence[Step], shard: list[Any]) -> int:
        """Run the `steps` that this rank has not applied yet, and return how many those were."""

        def work() -> int:
            left = [i for i, step in enumerate(steps) if self.applied is None or step.position > self.applied]
            for i in left:
                self._step(steps[i], shard[0][i])
            return len(left)

        def at_work() -> int | None:
            with self.phase("train"):
                return self.attempt(number, work)

        taken = self.in_order(at_work)
        self.break_at("answer")
        return taken

    def values(self, shard: list[Any]) -> list[list[float]]:
        """Return two values per sample, both equal to its index."""
        self.break_at("values")
        return [[float(i)] * 2 for i in shard[0]["sample_indices"]]

    def _step(self, step: Step, samples: Sequence[int]) -> None:
        self.break_at("backward")
        gradient = torch.tensor([gradient_of(samples)])
        self.sum_over_cells([gradient])
        self.point("after_reduce")
        self.commit(step.position, [gradient])
        self.weights = stepped(self.weights, int(gradient))
        self.applied = step.position
        self.break_at("after_step")


def gradient_of(samples: Sequence[int]) -> int:
    return sum((i + 1) ** 2 for i in samples)


def stepped(weights: int, gradient: int) -> int:
    """Return the weights after a step. Reordered, skipped or repeated steps give a different number."""
    return (weights * 1_000_003 + gradient) % (1 << 61)


def split(data: Sequence[Sequence[int]], cells: int) -> list[Share]:
    """Split each step's samples about evenly across the cells."""
    parts = [[samples[cell::cells] for samples in data] for cell in range(cells)]
    return [Share(part, part) for part in parts]


def batches(steps: int, samples: int) -> list[list[int]]:
    """Return distinct samples for each step."""
    numbers = itertools.count()
    return [list(itertools.islice(numbers, samples)) for _ in range(steps)]
