"""A process group over ranks of several worlds, any of which may die: every wait has a deadline, and any thread can end it.

Neither gloo nor NCCL returns from a wait because somebody wants it to, and a peer that was stopped instead of killed
closes no connection. gloo has one thing that does: a wait whose own time is up closes every connection of its group,
which ends the waits of all other threads here and of all peers. `abort` makes such a wait. NCCL is aborted as usual.
What was received into before is undefined afterwards.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from megatron_rollout.device import device, enter_thread, on_gpu, synchronize
from megatron_rollout.patches.gloo import gloo_listens_on

#: Tag of the receive that nobody answers, see `CrossWorldGroup.abort`.
_ABORT_TAG = 0x5EF1
#: How long NCCL may take to abort before its communicator is left to itself.
_ABORT_S = 5.0
_POLL_S = 0.0005
#: gloo counts milliseconds: its waits may end so much before their time.
_EARLY_S = 0.002

#: What was posted: waits for it until the time that it is given is up.
Posted = Callable[[timedelta], None]


class TransferFailed(RuntimeError):
    """An operation between cells did not complete. What it was to fill is undefined."""


class TransferTimeout(TransferFailed, TimeoutError):
    """It was not done in time."""


class CrossWorldGroup:
    """This rank's end of a group of `world_size` ranks. Nothing happens before `join`; a group of one needs nobody.

    host, port: of a TCP store that outlives every member, or `store` itself. name: used once; the store's keys are named
    after it. timeout_s: for forming the group and for each operation after it, unless `within` says less.
    backend: "nccl" or "gloo", which moves tensors of a GPU through the host's memory; None: NCCL on GPUs, else gloo.
    address: of this machine, on which gloo listens; by default as torch chooses it.
    Raises ValueError for a backend that does not work here.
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
        self._store = store
        self._backend = backend or ("cpu:gloo,cuda:nccl" if on_gpu() else "gloo")
        self._address = address
        self._lock = threading.Lock()
        self._end: Future[str] = Future()  # why
        self._abort: threading.Thread | None = None  # of NCCL
        self._group: Any = None
        self.within()

    def __str__(self) -> str:
        host, port = self._where
        return f"group {self.name}{f' at {host}:{port}' if host else ''}, rank {self.rank} of {self.world_size}"

    # -- life ---------------------------------------------------------------------------------------------------

    def join(self, within_s: float | None = None) -> None:
        """Meet the other ranks. Raises TransferFailed."""
        self.within(within_s)
        if self.world_size == 1:
            self.check()
            return
        with self._explained("meeting the other ranks"):
            formed = in_thread(self._form)  # which nothing can interrupt: it may be left to its own deadline
            first: tuple[Future[Any], ...] = (formed, self._end)
            wait(first, self._left_s(), FIRST_COMPLETED)
            self.check()
            formed.result(0)

    def _form(self) -> None:
        """In a thread of its own."""
        limit = timedelta(seconds=self.timeout_s)
        store = self._store
        if store is None:
            # a trainer of another project, which serves it, goes on when so many clients have said their number
            store = dist.TCPStore(*self._where, self.world_size, is_master=False, timeout=limit)
        gloo_listens_on(self._address)
        # torch's public constructors know only ranks of the default world; this is what its own helpers use
        with outlives_peers():
            group, _ = distributed_c10d._new_process_group_helper(
                self.world_size,
                self.rank,
                [],
                self._backend,
                dist.PrefixStore(self.name, store),
                group_name=self.name,  # type: ignore[arg-type]
                timeout=limit,
            )
        distributed_c10d._world.pg_group_ranks[group] = {i: i for i in range(self.world_size)}
        with self._lock:
            self._group = group
            ended = self._end.done()
        if ended:
            self._interrupt(group)
            self.close()

    def abort(self, reason: str) -> None:
        """End whatever is in flight, from any thread; peers get an error too. Does not wait. The first reason stays."""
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
        """Leave the group. Safe after a failure, and to call again. Where peers may be at something: `abort` first."""
        with self._lock:
            if not self._end.done():
                self._end.set_result("it was left")
            group, self._group = self._group, None
        if self._abort is not None:
            self._abort.join(_ABORT_S)
        if group is not None:
            with contextlib.suppress(RuntimeError, ValueError, KeyError):
                dist.destroy_process_group(group)

    def check(self) -> None:
        """Raises TransferFailed if the group has ended."""
        if self._end.done():
            raise TransferFailed(f"{self}: aborted: {self._end.result()}")

    # -- time ---------------------------------------------------------------------------------------------------

    def within(self, seconds: float | None = None) -> None:
        """What follows has to be done within `seconds` from now; None: `timeout_s`."""
        self._limit_s = self.timeout_s if seconds is None else seconds
        self._deadline = time.monotonic() + self._limit_s

    def _left_s(self) -> float:
        return max(0.001, self._deadline - time.monotonic())

    def check_time(self, what: str) -> None:
        """Raises TransferFailed if the group has ended, TransferTimeout if `what` should have been done by now."""
        self.check()
        if time.monotonic() > self._deadline - _EARLY_S:
            raise TransferTimeout(f"{self}: {what}: not done within {self._limit_s:g} s")

    @contextlib.contextmanager
    def _explained(self, what: str) -> Iterator[None]:
        """Turns the backend's error into one of ours; afterwards the group is of no use."""
        try:
            self.check()
            yield
        except (RuntimeError, ValueError, TimeoutError) as error:  # what c10d and gloo raise, and we
            try:
                if isinstance(error, TransferFailed):
                    raise
                self.check_time(what)
                raise TransferFailed(f"{self}: {what} failed: {str(error).strip().partition('\n')[0]}") from error
            finally:
                self.abort(f"{what} failed")

    # -- operations ---------------------------------------------------------------------------------------------

    def exchange(self, mine: Any) -> list[Any]:
        """Every rank's object, in rank order. Collective."""
        everyone: list[Any] = [mine] * self.world_size
        if self.world_size > 1:
            with self._explained("exchanging what each rank has"):
                dist.all_gather_object(everyone, mine, group=self._group)
        return everyone

    def agree(self, version: int, objection: str = "") -> None:
        """Go on only if all ranks are at the same version and none objects. Collective. Raises TransferFailed, or ValueError
        with the objections."""
        said = self.exchange((version, objection))
        if objections := sorted({words for _, words in said if words}):
            raise ValueError("; ".join(objections))
        if {number for number, _ in said} != {version}:  # somebody came late, for an older refit
            reason = f"the ranks refit different versions: {[number for number, _ in said]}"
            self.abort(reason)
            raise TransferFailed(f"{self}: {reason}")

    def post_broadcast(self, tensor: torch.Tensor, root: int = 0) -> Posted:
        """Post the broadcast of a contiguous tensor. Collective; the result goes to `wait`."""
        with self._explained("posting a broadcast"):
            return _posted(dist.broadcast(tensor, src=root, group=self._group, async_op=True), tensor)

    def post(
        self, sends: Sequence[tuple[torch.Tensor, int]], receives: Sequence[tuple[torch.Tensor, int]]
    ) -> list[Posted]:
        """Post (contiguous tensor, peer) both ways; what is returned goes to `wait`. Order counts, peer by peer."""
        with self._explained("posting"):
            if self._backend != "gloo" and any(tensor.is_cuda for tensor, _ in (*sends, *receives)):
                # group ranks: there is no world in which these peers have a global one
                operations = [dist.P2POp(dist.irecv, t, group=self._group, group_peer=peer) for t, peer in receives]
                operations += [dist.P2POp(dist.isend, t, group=self._group, group_peer=peer) for t, peer in sends]
                works = dist.batch_isend_irecv(operations)
                return [_posted(work, operations[0].tensor) for work in works]  # NCCL's may be one for all
            posted = []
            for target, peer in receives:
                buffer = torch.empty_like(target, device="cpu") if target.is_cuda else target
                posted.append(_posted(self._group.recv([buffer], peer, 0), buffer, target))
            for tensor, peer in sends:
                parcel = tensor.cpu()
                posted.append(_posted(self._group.send([parcel], peer, 0), parcel))
            return posted

    def wait(self, posted: Sequence[Posted], what: str = "moving weights") -> None:
        """Until it is done; on CUDA until the current stream will see it as done (see `settle`)."""
        with self._explained(what):
            for done in posted:
                done(timedelta(seconds=self._left_s()))

    def settle(self, what: str = "moving weights") -> None:
        """On CUDA: until everything posted has really happened. `wait` has done so on the CPU."""
        if not on_gpu():
            return
        with self._explained(what):
            done = torch.cuda.Event()
            done.record()
            while not done.query():
                self.check_time(what)
                time.sleep(_POLL_S)
            self.check()  # an abort ends what was posted, too


def _posted(work: Any, tensor: torch.Tensor, target: torch.Tensor | None = None) -> Posted:
    """tensor: what is read or written, kept until it has been. target: of a receive, where it belongs."""

    def wait(limit: timedelta) -> None:
        if tensor.is_cuda:  # NCCL's wait only orders streams
            work.wait()
            return
        work.wait(limit)
        if target is not None and target is not tensor:
            target.copy_(tensor)

    return wait


def end_waits(group: Any) -> None:
    """Close every connection of a gloo group, which ends all waits in it, those of its peers too."""
    for peer in set(range(group.size())) - {group.rank()}:  # the first one may be who died: nobody waits for it
        with contextlib.suppress(RuntimeError, ValueError):  # the time-out that this is for, or closed already
            group.recv([torch.zeros(1)], peer, _ABORT_TAG).wait(timedelta(milliseconds=1))


_QUIET = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}
_quiet_lock = threading.Lock()
_quiet_before: list[dict[str, str | None]] = []  # the environment before each thread that is inside


@contextlib.contextmanager
def outlives_peers() -> Iterator[None]:
    """An NCCL group that is made inside leaves this process alive when a peer dies. Otherwise PyTorch's watchdog, if it sees
    the broken connection before the group is aborted, ends the process a minute later."""
    with _quiet_lock:
        _quiet_before.append({name: os.environ.get(name) for name in _QUIET})
        os.environ.update(_QUIET)
    try:
        yield
    finally:
        with _quiet_lock:
            if len(_quiet_before) == 1:  # else another thread is still making one
                for name, value in _quiet_before[0].items():
                    if value is None:
                        del os.environ[name]
                    else:
                        os.environ[name] = value
            _quiet_before.pop()


def in_thread[T](work: Callable[[], T]) -> Future[T]:
    """The outcome of `work`, in a thread that nobody has to wait for."""
    outcome: Future[T] = Future()
    where = device()

    def run() -> None:
        enter_thread(where)
        try:
            result = work()
            synchronize()  # the stream of this thread is not the one that goes on with the result
        except Exception as error:  # whoever waits for the outcome raises it
            outcome.set_exception(error)
        else:
            outcome.set_result(result)

    threading.Thread(target=run, daemon=True).start()
    return outcome
