"""Run test functions on several ranks, each in its own process, without leaks or hangs.

`run_ranks(fn, world, *args)` runs one function, and `RankPool` reuses its processes. A function must be defined at
module level, and is called as `fn(rank, world, *args)` in an initialized process group. A fork server imports torch and
megatron-core once for all ranks.

Every run has a deadline, at which the error shows the stack of each rank. Ranks and their children are killed when the
test process exits. The rendezvous uses a file, so there is no race for a port.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import multiprocessing
import os
import pickle
import secrets
import shutil
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import timedelta
from ipaddress import ip_address
from multiprocessing import forkserver
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import TracebackType
from typing import Any
from unittest import mock

DEFAULT_TIMEOUT_S = 280.0  # The first process imports torch and megatron-core, possibly on a busy machine.
# After one rank fails, the others have this long to report their own, possibly clearer, errors.
GRACE_S = 2.0
_PR_SET_PDEATHSIG = 1


class RankError(RuntimeError):
    """A rank raised, died or missed the deadline. The message has all available tracebacks."""


def fork_context() -> Any:
    """Start the fork server unless it is running, and return its multiprocessing context."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["preloaded"])
    # Before Python 3.12.8, the server ignores this process's `sys.path`, and silently skips modules that it cannot find.
    paths = [str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)):
        forkserver.ensure_running()
    return context


def gpu_context() -> Any:
    """Return the multiprocessing context for processes that use a GPU. Only the simulated one survives a fork."""
    return fork_context() if os.environ.get("SIMULATED_CUDA") else multiprocessing.get_context("spawn")


def find_free_port() -> int:
    """Return a currently free loopback port below the ephemeral range. Prefer `loopback_listener`, which has no race."""
    while True:
        port = 20_000 + secrets.randbelow(12_000)  # Avoid `random`, which tests seed.
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def loopback_listener() -> socket.socket:
    """Return a socket that listens on a free port of 127.0.0.1."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    return listener


def loopback_store(timeout_s: float = 30.0) -> Any:
    """Start a `torch.distributed.TCPStore` that listens only on 127.0.0.1. Clients connect to its `port`."""
    from torch.distributed import TCPStore

    listener = loopback_listener()
    port = listener.getsockname()[1]
    # The store owns the descriptor from here on, so Python must not close it too.
    return TCPStore(
        "127.0.0.1",
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(seconds=timeout_s),
        master_listen_fd=listener.detach(),
        use_libuv=True,
    )


def die_with_parent(parent_pid: int) -> None:
    """Ask Linux to send this process SIGKILL when its parent exits."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent_pid:  # The parent exited before prctl took effect.
        os._exit(1)


class RankPool:
    """A pool of `world` processes that form one process group and run functions sequentially.

    Use it as a context manager. A failure kills all processes, because some may hang in a collective. The next `run`
    starts new ones. With another backend than gloo, the ranks use the GPUs from FIRST_GPU in `env` on.
    """

    def __init__(
        self,
        world: int,
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        env: dict[str, str] | None = None,
        backend: str = "gloo",
    ) -> None:
        if world < 1:
            raise ValueError(f"world must be >= 1, got {world}")
        self.world = world
        self._timeout, self._env, self._backend = timeout, env or {}, backend
        self._processes: list[Any] = []
        self._pipes: list[Connection] = []
        self._start()

    def _start(self) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="ranks-"))
        context = fork_context() if self._backend == "gloo" else gpu_context()
        try:
            for rank in range(self.world):
                ours, theirs = context.Pipe()
                process = context.Process(
                    target=_serve,
                    args=(rank, self.world, theirs, str(self._directory), self._timeout, self._env, self._backend),
                )
                process.start()
                theirs.close()
                self._processes.append(process)
                self._pipes.append(ours)
        except BaseException:
            self.close()
            raise

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def run(self, fn: Callable[..., Any], *args: Any, timeout: float | None = None) -> list[Any]:
        """Run `fn(rank, world, *args)` on every rank, and return the results in rank order.

        Arguments and results use plain pickle, so tensors are copied and outlive the process that created them.

        Raises:
            RankError: A rank raised, died, or did not finish within `timeout` seconds.
        """
        if not self._processes:
            self._start()
        try:
            job = pickle.dumps((fn, args))
        except (pickle.PicklingError, AttributeError) as cause:
            raise ValueError(f"{fn!r} and its arguments must pickle (module-level function?): {cause}") from cause
        limit = self._timeout if timeout is None else timeout
        deadline = time.monotonic() + limit
        for pipe in self._pipes:
            try:
                pipe.send_bytes(job)
            except (BrokenPipeError, ConnectionResetError):
                continue  # The rank is dead, and `_collect` reports why.
        results, errors = self._collect(deadline)
        missing = [rank for rank in range(self.world) if rank not in results and rank not in errors]
        if not errors and not missing:
            return [results[rank] for rank in range(self.world)]
        report = [f"rank {rank} of {self.world}: {text}" for rank, text in sorted(errors.items())]
        for rank in missing:
            late = "had not finished when another rank failed" if errors else f"was not done after {limit:g} s"
            report.append(f"rank {rank} of {self.world} {late}; it was at\n{self._stack(rank)}")
        self.close()
        raise RankError("\n".join(report))

    def close(self) -> None:
        """Kill and reap every rank and its children, and remove the rendezvous file. The call is idempotent."""
        for process in self._processes:
            _kill_group(process.pid)
        for process in self._processes:
            process.join(timeout=10)
            process.close()
        for pipe in self._pipes:
            pipe.close()
        self._processes, self._pipes = [], []
        shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> RankPool:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _collect(self, deadline: float) -> tuple[dict[int, Any], dict[int, str]]:
        results: dict[int, Any] = {}
        errors: dict[int, str] = {}
        waiting = dict(enumerate(self._pipes))
        while waiting and (left := deadline - time.monotonic()) > 0:
            ready = wait(list(waiting.values()), timeout=left)
            for rank in [rank for rank, pipe in waiting.items() if pipe in ready]:
                pipe = waiting.pop(rank)
                try:
                    kind, value = pickle.loads(pipe.recv_bytes())
                except (EOFError, ConnectionResetError):
                    self._processes[rank].join(timeout=5)
                    code = self._processes[rank].exitcode
                    kind, value = "error", f"died with exit code {code} before it returned"
                (results if kind == "result" else errors)[rank] = value
            if errors:
                deadline = min(deadline, time.monotonic() + GRACE_S)
        return results, errors

    def _stack(self, rank: int) -> str:
        path = self._directory / f"stack-{rank}"
        pid = self._processes[rank].pid
        try:
            os.kill(pid, signal.SIGUSR1)
        except ProcessLookupError:
            return "(already gone)"
        until, text = time.monotonic() + 10, ""
        while time.monotonic() < until and path.exists():
            time.sleep(0.1)
            before, text = text, path.read_text()
            if text and text == before:  # The file is written line by line, so wait until it stops changing.
                return text
        return text or "(no stack: it had not started yet)"


def run_ranks(
    fn: Callable[..., Any],
    world: int,
    *args: Any,
    timeout: float = DEFAULT_TIMEOUT_S,
    env: dict[str, str] | None = None,
) -> list[Any]:
    """Run `fn(rank, world, *args)` on `world` new gloo ranks, and return the results in rank order.

    `timeout` is in seconds and includes starting the processes. See `RankPool.run` for the errors.
    """
    with RankPool(world, timeout=timeout, env=env) as pool:
        return pool.run(fn, *args)


def wait_for[T](what: Callable[[], T], seconds: float = 120.0) -> T:
    """Poll `what` until it is truthy, and return its value. The timeout is generous, because only failures reach it."""
    until, pause = time.monotonic() + seconds, 0.002
    while not (found := what()):
        assert time.monotonic() < until, f"it did not happen within {seconds:g} s"
        time.sleep(pause)
        pause = min(1.2 * pause, 0.1)
    return found


def kill_and_reap(pids: Sequence[int], timeout: float = 120.0) -> None:
    """Kill processes that a test started outside a pool, with their groups, and wait until they have exited."""
    for pid in pids:
        _kill_group(pid)
    until = time.monotonic() + timeout
    for pid in pids:
        while alive(pid):
            if time.monotonic() > until:
                raise TimeoutError(f"process {pid} is still there {timeout:g} s after SIGKILL")
            time.sleep(0.02)


def _kill_group(pid: int) -> None:
    for kill in (os.killpg, os.kill):  # The child may not have created its group yet.
        try:
            kill(pid, signal.SIGKILL)
        except (ProcessLookupError, PermissionError):
            continue


def alive(pid: int) -> bool:
    """Return whether a process is running. A zombie is not."""
    try:
        return os.waitpid(pid, os.WNOHANG)[0] != pid
    except ChildProcessError:
        pass  # It is not our child, so check it without reaping.
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return status.rsplit(")", 1)[1].split()[0] not in ("Z", "X")


def _serve(
    rank: int,
    world: int,
    pipe: Connection,
    directory: str,
    timeout: float,
    env: dict[str, str],
    backend: str,
) -> None:
    os.setpgid(0, 0)
    die_with_parent(os.getppid())
    # The file stays open, because faulthandler writes to it from a signal handler.
    stack = open(os.path.join(directory, f"stack-{rank}"), "w")  # noqa: SIM115
    faulthandler.register(signal.SIGUSR1, file=stack, all_threads=True)
    os.environ.update(
        {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "RANK": str(rank), "WORLD_SIZE": str(world)}
        | {"LOCAL_RANK": str(int(env.get("FIRST_GPU", 0)) + rank)}
        | env
    )
    import torch
    import torch.distributed as dist
    from torch.distributed import distributed_c10d

    from megatron_rollout.distributed.process_groups import SharedGloo, bind_groups_to_own_gpu
    from megatron_rollout.patches.storage_pickles import repair_storage_pickles

    torch.set_num_threads(1)
    store = dist.FileStore(os.path.join(directory, "store"), world)
    code = 0
    try:
        distributed_c10d.ProcessGroupGloo = SharedGloo  # Real cells apply the same patches.
        repair_storage_pickles()
        if backend != "gloo":
            torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        if "nccl" in backend:
            bind_groups_to_own_gpu()
        dist.init_process_group(backend, store=store, rank=rank, world_size=world, timeout=timedelta(seconds=timeout))
        while True:
            try:
                fn, args = pickle.loads(pipe.recv_bytes())
            except EOFError:
                break
            pipe.send_bytes(pickle.dumps(("result", fn(rank, world, *args))))
    except BaseException:
        code = 1
        pipe.send_bytes(pickle.dumps(("error", traceback.format_exc())))
    sys.stdout.flush()
    sys.stderr.flush()
    # Skip the destructors of process groups, which would wait for a dead peer.
    os._exit(code)


def listeners(pid: int) -> set[tuple[str, int]]:
    """Return the (address, port) of every TCP socket that the process listens on."""
    inodes = set()
    for entry in os.scandir(f"/proc/{pid}/fd"):
        try:
            target = os.readlink(entry.path)
        except OSError:
            continue
        if target.startswith("socket:["):
            inodes.add(target[8:-1])
    found = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and fields[9] in inodes:
                words, port = fields[1].split(":")
                octets = b"".join(bytes.fromhex(words[i : i + 8])[::-1] for i in range(0, len(words), 8))
                address = ip_address(octets)
                found.add((str(getattr(address, "ipv4_mapped", None) or address), int(port, 16)))
    return found
