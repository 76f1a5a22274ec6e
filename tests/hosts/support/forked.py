"""A minimal fake of Ray, in which actors are forked processes. It runs a real train group in seconds.

with forked.cluster(): ...  # replaces ray.remote, get, put, wait and kill
"""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import multiprocessing
import os
import pickle
import queue
import threading
import traceback
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, Future, wait
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Client, Listener
from types import SimpleNamespace
from typing import Any
from unittest import mock

import ray
from ray import cloudpickle

from megatron_rollout.runtime.ray_utils import forbid_automatic_start
from tests.chaos.testbed.no_gpu import FRAMEWORK

CELLS_MODULE = "trainer_hooks.frameworks." + {"slime": "slime.driver.cells", "miles": "miles.cells"}[FRAMEWORK]
# The fork server imports the framework's modules once for all actors.
_PRELOAD = [
    "tests.chaos.testbed.no_gpu",
    f"{FRAMEWORK}.backends.megatron_utils.actor",
    CELLS_MODULE,
]


@functools.cache
def serve_forks_of_this_process() -> None:
    """Make the fork server a copy of this process, which saves its imports. Call this before any thread or actor starts."""

    def fork(python: str, command: list[str], kept: list[int]) -> int:
        if pid := os.fork():
            return pid
        try:
            multiprocessing.util.spawnv_passfds = spawn  # A save spawns processes too.
            # The server and the resource tracker end when all other ends of their pipes are closed.
            pipes = {os.fstat(descriptor).st_ino for descriptor in (*kept, tracker)}
            for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - set(kept):
                with contextlib.suppress(OSError):
                    if os.fstat(descriptor).st_ino in pipes:
                        os.close(descriptor)
            exec(command[-1], {})
        finally:
            os._exit(0)

    for module in _PRELOAD:
        importlib.import_module(module)
    gc.freeze()
    spawn = multiprocessing.util.spawnv_passfds
    tracker = resource_tracker.getfd()  # This starts the tracker, which must not be a copy.
    with mock.patch.object(multiprocessing.util, "spawnv_passfds", fork):
        forkserver.ensure_running()


class Handle:
    """Calls an actor over `pipe`. A copy in another process connects to the actor's Unix socket at `address`."""

    def __init__(self, address: str, pipe: Any = None) -> None:
        self._address = address
        self._lock = threading.Lock()
        self._calls: dict[int, Future[Any]] = {}
        self._dead = False
        try:
            self._pipe = pipe or Client(address, authkey=multiprocessing.current_process().authkey)
        except (ConnectionError, EOFError):
            self._dead = True
        else:
            threading.Thread(target=self._listen, daemon=True).start()

    def __reduce__(self) -> Any:
        return Handle, (self._address,)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return SimpleNamespace(remote=lambda *arguments, **options: self._call(name, arguments, options))

    def _call(self, name: str, arguments: Any, options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            if self._dead:
                future.set_exception(ray.exceptions.ActorDiedError())
                return future
            number = len(self._calls)
            self._calls[number] = future
            with contextlib.suppress(BrokenPipeError):  # `_listen` detects the dead process.
                self._pipe.send_bytes(cloudpickle.dumps((number, name, arguments, options)))
        return future

    def _listen(self) -> None:
        with contextlib.suppress(EOFError, ConnectionResetError):
            while True:
                number, result, error = pickle.loads(self._pipe.recv_bytes())
                future = self._calls[number]
                future.set_result(result) if error is None else future.set_exception(error)
        self._await_exit()
        with self._lock:
            self._dead = True
            for future in self._calls.values():
                if not future.done():
                    future.set_exception(ray.exceptions.ActorDiedError())

    def _await_exit(self) -> None:
        """Only the actor's parent can wait for its process."""


class Actor(Handle):
    """A process that runs one object's methods: those of a concurrency group at once, the others in their order."""

    def __init__(self, make: bytes, log: str) -> None:
        context: Any = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(_PRELOAD)
        address, (ours, theirs) = f"\0forked-{uuid.uuid4()}", context.Pipe()
        # It is no daemon, because saving a checkpoint starts child processes.
        self._process = context.Process(target=_serve, args=(theirs, address, make, log))
        self._process.start()
        theirs.close()
        super().__init__(address, ours)

    def _await_exit(self) -> None:
        self._process.join()

    def end(self) -> None:
        self._process.kill()
        self._process.join()


def _serve(driver: Any, address: str, make: bytes, log: str) -> None:
    with open(log, "a", buffering=1) as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    ray.get, ray.wait, ray.put = _get, _wait, lambda value, **_: value
    ray.get_gpu_ids = lambda: [0]
    ray.util.get_node_ip_address = lambda: "127.0.0.1"
    gc.freeze()  # The frameworks collect garbage at every offload, which should skip the imported modules.
    kind, arguments, keywords = cloudpickle.loads(make)
    served = kind(*arguments, **keywords)
    sending = threading.Lock()
    in_order: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def run(pipe: Any, number: int, name: str, given: Any, options: Any) -> None:
        result, failure = None, None
        try:
            result = getattr(served, name)(*given, **options)
        except Exception as error:  # Pass the error to the caller, as Ray does.
            traceback.print_exc()
            failure = error
        with sending, contextlib.suppress(ConnectionError):  # The caller may have died.
            pipe.send_bytes(cloudpickle.dumps((number, result, failure)))

    def listen(pipe: Any) -> None:
        while True:
            try:
                call = pipe, *cloudpickle.loads(pipe.recv_bytes())
            except (EOFError, ConnectionResetError):
                if pipe is driver:
                    os._exit(1)
                return
            if hasattr(getattr(kind, call[2]), "__ray_concurrency_group__"):
                threading.Thread(target=run, args=call, daemon=True).start()
            else:
                in_order.put(call)

    def accept(peers: Listener) -> None:
        while True:
            threading.Thread(target=listen, args=(peers.accept(),), daemon=True).start()

    peers = Listener(address, authkey=multiprocessing.current_process().authkey)
    threading.Thread(target=accept, args=(peers,), daemon=True).start()
    threading.Thread(target=listen, args=(driver,), daemon=True).start()
    while True:
        run(*in_order.get())


@contextlib.contextmanager
def cluster(log: str) -> Iterator[None]:
    """Replace Ray's actors with forked processes, whose output goes to the file `log`."""
    actors: list[Actor] = []

    def remote(**options: Any) -> Any:
        def actor_class(kind: type) -> Any:
            def start(*arguments: Any, **keywords: Any) -> Actor:
                actors.append(Actor(cloudpickle.dumps((kind, arguments, keywords)), log))
                return actors[-1]

            return SimpleNamespace(options=lambda **_: SimpleNamespace(remote=start))

        return actor_class

    fakes = dict(remote=remote, get=_get, put=lambda value, **_: value, wait=_wait, kill=lambda actor, **_: actor.end())
    fakes["is_initialized"] = lambda: True
    with mock.patch.multiple(ray, **fakes), mock.patch.object(ray.util, "get_node_ip_address", lambda: "127.0.0.1"):
        forbid_automatic_start()  # Threads may outlive the fakes, and then call the real Ray.
        try:
            yield
        finally:
            for actor in actors:
                actor.end()


def _get(references: Any, timeout: float | None = None) -> Any:
    if isinstance(references, list):
        done, waiting = wait([r for r in references if isinstance(r, Future)], timeout, return_when=ALL_COMPLETED)
        if waiting:
            for call in done:
                call.result()  # Ray raises a call's error without waiting for the others, which may wait for that rank.
            raise ray.exceptions.GetTimeoutError(f"{len(waiting)} of {len(references)} calls")
        return [r.result() if isinstance(r, Future) else r for r in references]
    return _get([references], timeout)[0]


def _wait(references: Sequence[Any], *, num_returns: int = 1, timeout: float | None = None) -> Any:
    calls = [r for r in references if isinstance(r, Future)]
    wait(calls, timeout, return_when=FIRST_COMPLETED if num_returns == 1 else ALL_COMPLETED)
    done = [r for r in references if r not in calls or r.done()][:num_returns]
    return done, [r for r in references if r not in done]
