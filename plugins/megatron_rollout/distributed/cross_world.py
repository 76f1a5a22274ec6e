"""A process group across several `torch.distributed` worlds, in which every wait has a timeout and can be aborted.

A peer that is stopped or unreachable closes no connection, so waits must be ended locally. NCCL has an abort for this.
gloo does not, but a wait that times out closes all connections of its group, so `abort` starts such a wait.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from megatron_rollout.distributed.process_groups import bind_groups_to_own_gpu, gloo_listens_on
from megatron_rollout.runtime.device import device, enter_thread, on_gpu, release_cached_memory, synchronize
from megatron_rollout.runtime.threads import Background, in_daemon_thread

#: The tag of the receive that `end_waits` posts and no peer answers.
_ABORT_TAG = 0x5EF1
#: How long NCCL may take to abort before its communicator is abandoned.
_ABORT_S = 5.0
_POLL_S = 0.0005
_SUPERVISE_S = 0.05
#: Seconds between two checks, by a waiting rank, that the store is still reachable.
_PROBE_S = 1.0
#: gloo rounds timeouts to milliseconds, so its waits can end this much early.
_EARLY_S = 0.002

#: A posted operation. Calling it waits for completion, up to the given timeout.
Posted = Callable[[timedelta], None]


class TransferFailed(RuntimeError):
    """A transfer between cells failed. Its receive buffers are undefined."""


class TransferTimeout(TransferFailed, TimeoutError):
    """A weight transfer between cells did not finish within its timeout."""


class CrossWorldGroup:
    """One rank's handle to a process group that spans several cells. No connection is made before `join`.

    Args:
        name: A unique name, which prefixes the group's keys in the store.
        host, port: The address of the TCP store, unless `store` is given.
        timeout_s: The timeout for the rendezvous and for each later transfer, unless `within` overrides it.
        backend: "nccl", or "gloo", which moves GPU tensors through CPU memory. The default is NCCL on GPUs.
        address: The local address on which gloo listens. By default torch chooses it.
        silence_s: A transfer fails once the store has not answered for this long. Set it if a peer serves the store.

    Raises:
        ValueError: The rank is out of range, or the backend is unavailable.
    """

    def __init__(
        self,
        *,
        name: str,
        rank: int = 0,
        world_size: int = 1,
        host: str = "",
        port: int = 0,
        store: dist.Store | None = None,
        timeout_s: float = 120.0,
        backend: str | None = None,
        address: str = "",
        silence_s: float = math.inf,
    ) -> None:
        if not 0 <= rank < world_size:
            raise ValueError(f"group {name}: rank {rank} is outside of {world_size} ranks")
        if backend not in (None, "gloo", "nccl"):
            raise ValueError(f"backend must be gloo or nccl, got {backend!r}")
        if backend == "nccl" and not on_gpu():
            raise ValueError("backend nccl needs GPUs, and this process runs on the CPU: use gloo")
        self.name = name
        self.rank = rank
        self.world_size = world_size
        self.timeout_s = timeout_s
        self._where = (host, port)
        self._store = self._probed_store = store
        self._backend = backend or ("cpu:gloo,cuda:nccl" if on_gpu() else "gloo")
        self._address = address
        self._silence_s = silence_s
        self._lock = threading.Lock()
        self._end: Future[str] = Future()  # Resolves with the reason why the group ended.
        self._abort: threading.Thread | None = None  # Runs NCCL's abort.
        self._group: Any = None
        self._is_connected = False
        self._probe: Future[Any] | None = None
        bind_groups_to_own_gpu()
        self.within()

    def __str__(self) -> str:
        host, port = self._where
        return f"group {self.name}{f' at {host}:{port}' if host else ''}, rank {self.rank} of {self.world_size}"

    def join(self, within_s: float | None = None) -> None:
        """Rendezvous with the other ranks, or raise TransferFailed."""
        self.within(within_s)
        if self.world_size == 1:
            self.check()
            return
        with self._explained("the rendezvous"):
            formed = in_thread(self._form)  # This cannot be interrupted, but it has its own timeout.
            first: tuple[Future[Any], ...] = (formed, self._end)
            wait(first, self._left_s(), FIRST_COMPLETED)
            self.check()
            formed.result(0)

    def _form(self) -> None:
        timeout = timedelta(seconds=self.timeout_s)
        if self._store is None:
            # A framework's trainer serves this store, and waits until `world_size` clients have connected.
            self._store = dist.TCPStore(*self._where, self.world_size, is_master=False, timeout=timeout)
            # A store client makes one call at a time, and NCCL blocks the group's client while a trainer is late. So
            # the liveness probes get a second client.
            self._probed_store = dist.TCPStore(*self._where, is_master=False, timeout=timeout)
        gloo_listens_on(self._address)
        # torch's public constructors accept only ranks of the default world.
        with outlives_peers():
            group, _ = distributed_c10d._new_process_group_helper(
                self.world_size,
                self.rank,
                [],
                self._backend,
                dist.PrefixStore(self.name, self._store),
                group_name=self.name,  # type: ignore[arg-type]
                timeout=timeout,
            )
        distributed_c10d._world.pg_group_ranks[group] = {i: i for i in range(self.world_size)}
        with self._lock:
            self._group = group
            ended = self._end.done()
        if ended:
            self._interrupt(group)
            self.close()

    def abort(self, reason: str) -> None:
        """Make running operations fail. Any thread may call this, and it does not block. The first reason is kept."""
        with self._lock:
            if self._end.done():
                return
            self._end.set_result(reason)
            group = self._group
        if group is not None:
            self._interrupt(group)

    def _interrupt(self, group: Any) -> None:
        end_waits(group)
        if "nccl" in self._backend:
            self._abort = threading.Thread(target=group._get_backend(torch.device("cuda")).abort, daemon=True)
            self._abort.start()

    def close(self) -> None:
        """Leave the group. This is idempotent. Call `abort` first if peers may be inside an operation."""
        with self._lock:
            if not self._end.done():
                self._end.set_result("the group was closed")
            group, self._group = self._group, None
        if self._abort is not None:
            self._abort.join(_ABORT_S)
        if group is not None:
            with contextlib.suppress(RuntimeError, ValueError, KeyError):
                dist.destroy_process_group(group)

    def check(self) -> None:
        """Raise TransferFailed if this process group has been aborted or closed."""
        if self._end.done():
            raise TransferFailed(f"{self}: aborted: {self._end.result()}")

    def within(self, seconds: float | None = None) -> None:
        """Set the deadline of the following operations to `seconds` from now, by default `timeout_s`."""
        self._limit_s = self.timeout_s if seconds is None else seconds
        self._deadline = time.monotonic() + self._limit_s
        # A firewall may have dropped the idle store connection, so an unanswered probe counts only while no transfer
        # completes.
        self._silent_since = time.monotonic()
        self._next_probe = self._silent_since + _PROBE_S

    def _left_s(self) -> float:
        return max(0.001, self._deadline - time.monotonic())

    def check_time(self, what: str) -> None:
        """Raise TransferFailed if the group has ended, or TransferTimeout if the deadline has passed."""
        self.check()
        if time.monotonic() > self._deadline - _EARLY_S:
            raise TransferTimeout(f"{self}: {what}: not done within {self._limit_s:g} s")

    @contextlib.contextmanager
    def _explained(self, what: str) -> Iterator[None]:
        """Convert backend errors to TransferFailed, and abort the group."""
        try:
            self.check()
            yield
        except (RuntimeError, ValueError, TimeoutError) as error:
            try:
                if isinstance(error, TransferFailed):
                    raise
                self.check_time(what)
                raise TransferFailed(f"{self}: {what} failed: {str(error).strip().partition('\n')[0]}") from error
            finally:
                self.abort(f"{what} failed")

    def exchange(self, mine: Any) -> list[Any]:
        """All-gather one Python object from each rank of the group, and return the list."""
        everyone: list[Any] = [mine] * self.world_size
        if self.world_size > 1:
            with self._explained("the metadata all-gather"):
                dist.all_gather_object(everyone, mine, group=self._group)
        return everyone

    def agree(self, version: int, objection: str = "") -> None:
        """Check collectively that all ranks transfer the same weight version, and that none reports an `objection`.

        Raises:
            ValueError: A rank objects.
            TransferFailed: The versions differ, or the exchange failed.
        """
        votes = self.exchange((version, objection))
        if objections := sorted({error_text for _, error_text in votes if error_text}):
            raise ValueError("; ".join(objections))
        if {number for number, _ in votes} != {version}:  # A rank is still in an older refit.
            reason = f"the ranks are transferring different weight versions: {[number for number, _ in votes]}"
            self.abort(reason)
            raise TransferFailed(f"{self}: {reason}")

    def post_broadcast(self, tensor: torch.Tensor, root: int = 0) -> Posted:
        """Start broadcasting a contiguous tensor. Pass the result to `wait`."""
        with self._explained("posting a broadcast"):
            start = partial(dist.broadcast, tensor, src=root, group=self._group, async_op=True)
            return _posted(start() if self._is_connected else self._connect(start), tensor)

    def post(
        self, sends: Sequence[tuple[torch.Tensor, int]], receives: Sequence[tuple[torch.Tensor, int]]
    ) -> list[Posted]:
        """Start sending and receiving (contiguous tensor, peer) pairs, matched in order. Pass the result to `wait`."""
        with self._explained("posting sends and receives"):
            if self._backend != "gloo" and any(tensor.is_cuda for tensor, _ in (*sends, *receives)):
                # These peers have no global rank, so they are addressed by group rank.
                operations = [dist.P2POp(dist.irecv, t, group=self._group, group_peer=peer) for t, peer in receives]
                operations += [dist.P2POp(dist.isend, t, group=self._group, group_peer=peer) for t, peer in sends]
                works = self._connect(partial(dist.batch_isend_irecv, operations))
                return [_posted(work, operations[0].tensor) for work in works]  # NCCL may return a single work.
            posted = []
            for target, peer in receives:
                buffer = torch.empty_like(target, device="cpu") if target.is_cuda else target
                posted.append(_posted(self._group.recv([buffer], peer, 0), buffer, target))
            for tensor, peer in sends:
                parcel = tensor.cpu()
                posted.append(_posted(self._group.send([parcel], peer, 0), parcel))
            return posted

    def wait(self, posted: Sequence[Posted], what: str = "moving weights") -> None:
        """Wait for posted operations. On CUDA this only makes the current stream wait, so call `settle` afterwards."""

        def finish() -> None:
            for done in posted:
                done(timedelta(seconds=self._left_s()))

        with self._explained(what):
            if on_gpu() or self._silence_s == math.inf:
                finish()
                return
            finished = in_daemon_thread(finish)
            while wait([finished], _SUPERVISE_S).not_done:
                self._supervise(what)
            finished.result()

    def settle(self, what: str = "moving weights") -> None:
        """Block until the current CUDA stream has finished its transfers, or until the deadline."""
        if not on_gpu():
            return
        with self._explained(what):
            done = torch.cuda.Event()
            done.record()
            while not done.query():
                self._supervise(what)
                time.sleep(_POLL_S)
            self.check()  # An abort also completes the event.

    def _connect[T](self, start: Callable[[], T]) -> T:
        """Start an operation that may block while NCCL connects to the peers, and abandon it on a timeout or an abort."""
        if not self._is_connected:
            self._is_connected = True
            release_cached_memory()  # NCCL allocates outside torch's cache.
        supervise = partial(self._supervise, "connecting to the other ranks")
        return start_abandonable(start, supervise, partial(self._interrupt, self._group))

    def _supervise(self, what: str) -> None:
        """Raise if the deadline has passed, the group was aborted, or the process that serves the store has died.

        NCCL does not notice a dead peer on the same node, and no backend notices an unreachable node. A framework's
        trainer serves the store itself, so a closed or unresponsive store reveals the trainer's death long before the
        deadline.
        """
        self.check_time(what)
        if self._probe is not None and self._probe.done():
            probe, self._probe = self._probe, None
            probe.result()
        if self._probe is not None and time.monotonic() > self._silent_since + self._silence_s:
            raise TransferTimeout(f"{self}: {what}: its store has not answered for {self._silence_s:g} s")
        if self._probe is None and self._probed_store is not None and time.monotonic() > self._next_probe:
            self._silent_since = time.monotonic()
            self._next_probe = self._silent_since + _PROBE_S
            self._probe = in_daemon_thread(self._probed_store.num_keys)


def start_abandonable[T](start: Callable[[], T], check: Callable[[], None], abort: Callable[[], None]) -> T:
    """Call `start`, which posts an NCCL operation, in a way that can be abandoned if a peer hangs. Return its result.

    torch creates a communicator in a group's first operation, and that call blocks until every peer has made it too. No
    abort reaches it. So `start` runs on another thread, which is abandoned if a peer never arrives. NCCL keeps polling
    on that thread, so it then gets the lowest priority. It cannot begin with that priority, because the threads that NCCL
    creates for a working communicator would inherit it.

    Args:
        check: Called while this waits. It raises a RuntimeError to abandon the operation.
        abort: Aborts the group. It is called if an abandoned operation starts after all, which would block the GPU.
    """
    has_started = threading.Event()
    thread_id: Future[int] = Future()

    def run() -> T:
        thread_id.set_result(threading.get_native_id())
        return start()

    def abort_once_started() -> None:
        has_started.wait()
        abort()

    started = Background(has_started.set)(_with_caller_state(run))
    try:
        while not has_started.wait(_SUPERVISE_S):
            check()
    except RuntimeError:
        in_daemon_thread(abort_once_started)  # The abort needs a thread with the normal priority.
        thread_id.add_done_callback(lambda known: _give_lowest_priority(known.result()))
        raise
    return started.result()


def _give_lowest_priority(thread_id: int) -> None:
    """Let a thread of this process run only on cores that would otherwise be idle."""
    with contextlib.suppress(OSError):  # The thread has ended, or a sandbox forbids a call.
        os.setpriority(os.PRIO_PROCESS, thread_id, 19)  # Some sandboxes allow this, but no other scheduling policy.
        os.sched_setscheduler(thread_id, os.SCHED_IDLE, os.sched_param(0))


def _with_caller_state[T](work: Callable[[], T]) -> Callable[[], T]:
    """Wrap `work` for another thread, on which it gets this thread's CUDA stream and inference mode."""
    inference = torch.is_inference_mode_enabled()
    stream = torch.cuda.current_stream() if on_gpu() else None

    def run() -> T:
        if stream is not None:
            torch.cuda.set_device(stream.device)
            torch.cuda.set_stream(stream)
        with torch.inference_mode(inference), torch.no_grad():
            return work()

    return run


def _posted(work: Any, tensor: torch.Tensor, target: torch.Tensor | None = None) -> Posted:
    """Return a function that waits for the asynchronous transfer `work`, and keeps its buffer `tensor` alive.

    After the wait, a buffer on the CPU is copied to `target`, if there is one.
    """

    def wait(limit: timedelta) -> None:
        if tensor.is_cuda:  # NCCL's wait only orders the streams.
            work.wait()
            return
        work.wait(limit)
        if target is not None and target is not tensor:
            target.copy_(tensor)

    return wait


def end_waits(group: Any) -> None:
    """Close every connection of a gloo group, which ends all waits on this rank and on its peers."""
    for peer in set(range(group.size())) - {group.rank()}:  # Try every peer, since any of them may be dead.
        with contextlib.suppress(RuntimeError, ValueError):  # The intended timeout, or a closed connection.
            group.recv([torch.zeros(1)], peer, _ABORT_TAG).wait(timedelta(milliseconds=1))


_QUIET = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # After an error the watchdog sleeps four times this long, and destroying the group waits for the watchdog.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "10",
}
_quiet_lock = threading.Lock()
_quiet_before: list[dict[str, str]] = []  # The environment as each active thread found it.


@contextlib.contextmanager
def outlives_peers() -> Iterator[None]:
    """Create NCCL groups whose watchdog does not terminate the process when a peer dies.

    The process must also have called `survive_peer_failures`.
    """
    with _quiet_lock:
        _quiet_before.append({name: os.environ[name] for name in _QUIET if name in os.environ})
        os.environ.update(_QUIET)
    try:
        yield
    finally:
        with _quiet_lock:
            before = _quiet_before.pop()
            if not _quiet_before:  # Otherwise another thread is still creating a group.
                os.environ.update(before)
                for name in _QUIET.keys() - before.keys():
                    del os.environ[name]


def survive_peer_failures() -> None:
    """Keep torch from terminating this process minutes after an error in an `outlives_peers` group.

    Call this before the process creates its first NCCL group. That group's monitor thread reacts to an error in any other
    group by dumping the flight recorder and, eight minutes later, aborting the process. Errors in the process's own world
    still terminate it through that group's watchdog.
    """
    os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] = "0"
    os.environ.pop("TORCH_NCCL_DESYNC_DEBUG", None)  # These two imply the dump.
    os.environ.pop("NCCL_DESYNC_DEBUG", None)


def in_thread[T](work: Callable[[], T]) -> Future[T]:
    """Run `work` on a daemon thread with this thread's device and a new stream."""
    where = device()

    def run() -> T:
        enter_thread(where)
        result = work()
        synchronize()  # The caller uses the result on another stream.
        return result

    return in_daemon_thread(run)


def abort_group(group: Any) -> None:
    """Unblock this rank's GPU and the live peers, if they wait in a group that has lost a member."""
    if on_gpu() and "nccl" in group.name():
        wait([in_thread(group._get_backend(torch.device("cuda")).abort)], _ABORT_S)
    else:
        end_waits(group)
