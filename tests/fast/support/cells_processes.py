"""Minimal cell processes for the tests of process groups and state transfers.

A `Member` runs commands from a pipe sequentially in its main thread. A second thread reads aborts from another pipe.
Members come from the fork server of `dist_utils` and die with it, and `Members` kills any that remain.
"""

from __future__ import annotations

import faulthandler
import itertools
import os
import queue
import signal
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

from dist_utils import die_with_parent, fork_context, gpu_context, kill_and_reap, wait_for

from megatron_rollout.runtime.ray_utils import is_stopped, process_stat

# Maps an error message fragment to the reason why the group ended.
ENDS = {"aborted: ": "aborted", "failed: ": "lost a peer", "was not done after": "late"}


class MemberError(RuntimeError):
    """An exception in a member. `kind` is its class name, and `end` is why its group ended."""

    def __init__(self, kind: str, message: str, text: str) -> None:
        super().__init__(f"{kind}: {message}\n{text}")
        self.kind = kind
        self.message = message
        self.end = next((end for words, end in ENDS.items() if words in message), "")


class Member:
    def __init__(self, index: int, context: Any, options: dict[str, Any]) -> None:
        self.index = index
        self._pipe, theirs = context.Pipe()
        self._side, their_side = context.Pipe()
        self.process = context.Process(target=_serve, args=(index, theirs, their_side, options))
        self.process.start()
        theirs.close()
        their_side.close()

    @property
    def pid(self) -> int:
        return int(self.process.pid)

    def start(self, what: str, **kwargs: Any) -> None:
        """Start `do_<what>` in the member. Call `result` to get its outcome."""
        self._pipe.send((what, kwargs))

    def result(self, timeout: float = 60.0) -> Any:
        """Return (value, seconds in the member). Raise MemberError, TimeoutError, or EOFError if it died."""
        if not self._pipe.poll(timeout):
            self.signal(signal.SIGUSR1)  # Prints its stacks.
            time.sleep(0.5)
            raise TimeoutError(f"member {self.index} did not answer within {timeout:g} s")
        kind, value, seconds = self._pipe.recv()
        if kind == "error":
            raise MemberError(*value)
        return value, seconds

    def abort(self, reason: str, through: int | None = None) -> None:
        self._side.send((reason, through))
        assert self._side.poll(60), "the member did not acknowledge the abort"
        self._side.recv()

    def signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def wait_until_down(self) -> None:
        """Wait until the process is dead or stopped."""
        wait_for(lambda: is_stopped(self.pid) or not process_stat(self.pid), 60)

    def kill(self) -> None:
        kill_and_reap([self.pid])


class Members:
    """A set of members and their rendezvous store."""

    def __init__(self, count: int, *, devices: list[str] | None = None, **options: Any) -> None:
        from trainer_hooks.cells.ranks.collectives import StoreServer

        self._context = gpu_context() if devices and "cuda" in devices[0] else fork_context()
        self._options = options
        self._devices = devices
        self.store = StoreServer()
        self.quorum_id = 0
        self._all: list[Member] = []
        self.live: list[Member] = []
        for index in range(count):
            self.replace(index)

    def replace(self, index: int) -> Member:
        device = {} if self._devices is None else {"device": self._devices[index]}
        member = Member(index, self._context, {**self._options, **device})
        self._all.append(member)
        self.live = sorted([m for m in self.live if m.index != index] + [member], key=lambda m: m.index)
        return member

    def drop(self, member: Member) -> None:
        """Kill and reap a member, as the driver does with a dead cell."""
        member.kill()
        self.live = [m for m in self.live if m is not member]

    def configure(self, members: list[Member] | None = None) -> float:
        """Form the next quorum, and return the longest time that a member took."""
        self.quorum_id += 1
        members = self.live if members is None else members
        for member in members:
            member.start("pid")
        for member in members:
            member.result(timeout=400)  # The first start imports torch, possibly on a busy machine.
        for rank, member in enumerate(members):
            member.start("configure", address=self.store.address, number=self.quorum_id, rank=rank, world=len(members))
        return max(member.result()[1] for member in members)

    def close(self) -> None:
        for member in self._all:
            if member.process.is_alive():
                member.kill()
        self.store.close()


def _serve(index: int, pipe: Connection, side: Connection, options: dict[str, Any]) -> None:
    os.setpgid(0, 0)
    faulthandler.enable(2)
    faulthandler.register(signal.SIGUSR1, 2)
    die_with_parent(os.getppid())
    os.environ["OMP_NUM_THREADS"] = "1"
    import torch

    from trainer_hooks.cells.ranks.collectives import CrossCellGroup

    torch.set_num_threads(1)
    if "device" in options:
        options["device"] = torch.device(options["device"])
        if options["device"].type == "cuda":
            torch.cuda.set_device(options["device"])
    piece_bytes = options.pop("piece_bytes", CrossCellGroup.piece_bytes)
    cell = _Cell(index, CrossCellGroup("actor", **options))
    cell.group.piece_bytes = piece_bytes

    def listen() -> None:
        while True:
            try:
                reason, through = side.recv()
            except EOFError:
                return
            cell.group.abort(reason, through=through)
            side.send(None)

    threading.Thread(target=listen, daemon=True).start()
    while True:
        try:
            what, kwargs = pipe.recv()
        except EOFError:
            os._exit(0)
        began = time.monotonic()
        try:
            value = getattr(cell, f"do_{what}")(**kwargs)
            answer = ("ok", value, time.monotonic() - began)
        except BaseException as error:
            text = traceback.format_exc()
            answer = ("error", (type(error).__name__, str(error), text), time.monotonic() - began)
        pipe.send(answer)


class _Cell:
    """The commands that run inside a member process."""

    def __init__(self, index: int, group: Any) -> None:
        self.index = index
        self.group = group
        self.state: Any = None

    def do_configure(self, address: str, number: int, rank: int, world: int) -> None:
        self.group.configure(address, number, rank, world)

    def do_reduce(self, elements: int, deadline_s: float | None = None, rounds: int = 1, attempt_s: float = 0) -> float:
        usual = self.group.timeouts
        if deadline_s is not None:
            self.group.timeouts = replace(usual, collective_s=deadline_s, attempt_s=attempt_s or deadline_s)

        def handshake(*arguments: Any) -> Any:
            """Apply `deadline_s` only to the wait for the other cells, and not to the transfer after it."""
            values = type(self.group)._handshake(self.group, *arguments)
            self.group.timeouts = usual
            return values

        if attempt_s:
            self.group._handshake = handshake
        try:
            return self._reduce(elements, rounds)
        finally:
            self.group.timeouts = usual
            vars(self.group).pop("_handshake", None)

    def _reduce(self, elements: int, rounds: int) -> float:
        import torch

        for _ in range(rounds):
            tensor = torch.full((elements,), float(self.index + 1), device=self.group.device)
            self.group.all_reduce([tensor])
            if not bool((tensor == tensor[0]).all()):
                raise AssertionError("the sum differs within one tensor")
        return float(tensor[0])

    def do_fail_in_reduce(self, elements: int, how: int) -> None:
        self.group.progress = lambda: os.kill(os.getpid(), how)
        self._reduce(elements, 1)

    def do_fail_after(self, pieces: int, how: int) -> None:
        """Make this process send itself the signal `how` once it has transferred this many more pieces."""
        done = itertools.count(1)
        self.group.progress = lambda: next(done) == pieces and os.kill(os.getpid(), how)

    def do_set_timeouts(self, **seconds: float) -> None:
        self.group.timeouts = replace(self.group.timeouts, **seconds)

    def do_pause_between_pieces(self, seconds: float) -> None:
        self.group.progress = lambda: time.sleep(seconds)

    def do_wait_until_released(self, seconds: float) -> None:
        try:
            self.group._link.gone.result(seconds)
        except TimeoutError:
            faulthandler.dump_traceback(2)
            raise

    def do_use_device(self) -> float:
        """Compute on the device, which hangs while an NCCL kernel is still running."""
        import torch

        from megatron_rollout.runtime.device import synchronize

        synchronize()
        return torch.ones(4, device=self.group.device).sum().item()

    def do_init_world(self, monitor_s: int) -> None:
        init_world_with_monitor(monitor_s)

    def do_reduce_many(self, seed: int) -> list[Any]:
        """All-reduce tensors of many dtypes, shapes and layouts, and return them as lists."""
        tensors = mixed_tensors(seed + self.index)
        self.group.all_reduce(tensors)
        return [tensor.double().tolist() for tensor in tensors]

    def do_reduce_shape(self, shape: list[int]) -> None:
        import torch

        self.group.all_reduce([torch.zeros(shape)])

    def do_make_state(self, seed: int, mib: int = 1) -> None:
        self.state = sample_state(seed, mib, self.group.device)

    def do_send(self, peer: int, chunk_bytes: int = 1 << 20) -> int:
        """Send the state to `peer`."""
        from trainer_hooks.cells.ranks.state_transfer import send_state

        self.group.piece_bytes = chunk_bytes
        return send_state(self.group, peer, self.state)

    def do_receive(
        self, peer: int, chunk_bytes: int = 1 << 20, refuse: bool = False, leave: bool = False
    ) -> dict[str, Any]:
        """Receive the state from `peer`. With `refuse`, loading it fails."""
        from trainer_hooks.cells.ranks.state_transfer import receive_state

        def load(state: Any) -> None:
            if refuse:
                raise ValueError("parameter 'rest' has another shape")
            self.state = state

        self.group.piece_bytes = chunk_bytes
        try:
            nbytes = receive_state(self.group, peer, load, into=None, read_back=lambda: self.state)
        except ValueError:
            self.group.close()
            raise
        if leave:
            self.group.close()
        return {"nbytes": nbytes, "digest": digest(self.state)}

    def do_digest(self) -> str:
        return digest(self.state)

    def do_pid(self) -> int:
        return os.getpid()

    def do_threads(self) -> list[str]:
        threads = [thread.name for thread in threading.enumerate()]
        return [name for name in threads if name.startswith("cross-cell ")]


class BothEnds:
    """A fake `CrossCellGroup` whose two members are threads of one process."""

    def __init__(self) -> None:
        self._to: tuple[queue.Queue[Any], ...] = (queue.Queue(), queue.Queue())

    def send(self, tensor: Any, peer: int) -> None:
        self._to[peer].put(tensor.clone())

    def receive(self, tensor: Any, peer: int) -> None:
        tensor.copy_(self._to[1 - peer].get(timeout=60))


def _transfer(group: Any, state: Any, load: Any, **options: Any) -> None:
    import torch

    from trainer_hooks.cells.ranks.state_transfer import receive_state, send_state

    with ThreadPoolExecutor(1) as sender:
        nbytes = sender.submit(send_state, group, 1, state)
        try:
            received = receive_state(group, 0, load, **options)
        except BaseException:
            group.send(torch.zeros(1), 0)  # The sender is waiting for an acknowledgement.
            raise
        assert received == nbytes.result(60)


def sent(state: Any) -> Any:
    """Return `state` as another process would receive it."""
    arrived: list[Any] = []
    _transfer(BothEnds(), state, arrived.append, into=None, read_back=lambda: arrived[0])
    return arrived[0]


def heal(source: Any, target: Any, read: Any, load: Any, group: Any = None) -> None:
    """Heal `target` from `source` in place, where `read(owner)` returns a state and `load(owner, state)` restores it."""
    options = dict(into=read(target), read_back=lambda: read(target))
    _transfer(group or BothEnds(), read(source), lambda state: load(target, state), **options)


def init_world_with_monitor(seconds: int) -> None:
    """Create a cell's world of one rank, whose monitor terminates the process after `seconds` instead of 480."""
    import torch.distributed as dist

    from megatron_rollout.distributed.parallel import init_world

    os.environ["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"] = str(seconds)
    init_world(dist.HashStore(), rank=0, world_size=1)
    del os.environ["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"]


def mixed_tensors(seed: int) -> list[Any]:
    import torch

    draw = torch.Generator().manual_seed(seed)
    return [
        torch.randn(1000, generator=draw),
        torch.randint(-50, 50, (7, 3), generator=draw),
        torch.randn(20, 30, generator=draw).t(),
        torch.zeros(0),
        torch.randn((), generator=draw),
        torch.randn(300, generator=draw).to(torch.float64)[::3],
        torch.randint(-4, 4, (33,), generator=draw).to(torch.bfloat16),
        torch.randn(5, 5, generator=draw),
    ]


def sample_state(seed: int, mib: int = 1, device: Any = "cpu") -> dict[str, Any]:
    """Return a typical cell state: parameters in one flat buffer on `device`, and optimizer and RNG state."""
    import random

    import numpy as np
    import torch

    draw = torch.Generator().manual_seed(seed)
    flat = torch.randn(mib * (1 << 18), generator=draw).to(device)
    random.seed(seed)
    numpy_state = np.random.RandomState(seed).get_state()
    return {
        "params": {"w": flat[: 1 << 10].view(32, 32), "tied": flat[: 1 << 10].view(1024), "rest": flat[1 << 10 :]},
        "optimizer": {
            "state": {0: {"exp_avg": torch.randn(64, generator=draw), "step": torch.tensor(float(seed))}},
            "param_groups": [{"lr": 1e-3, "betas": (0.9, 0.95), "params": [0, 1]}],
        },
        "rng": {"torch": draw.get_state(), "python": random.getstate(), "numpy": numpy_state},
        "bf16": torch.randn(9, generator=draw).to(torch.bfloat16),
        "empty": torch.zeros(0, 4),
        "version": seed,
        "name": "cell",
        "loss": float("nan"),
        "flags": [True, None, b"\x00\xff"],
    }


def digest(state: Any) -> str:
    """Return a digest of the state's bytes, structure and parameter aliasing."""
    import hashlib

    import numpy as np
    import torch

    sha = hashlib.sha256()

    def walk(value: Any) -> None:
        sha.update(type(value).__name__.encode())
        if isinstance(value, torch.Tensor):
            sha.update(f"{value.dtype}{tuple(value.shape)}{value.stride()}".encode())
            sha.update(value.cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes() if value.numel() else b"")
        elif isinstance(value, np.ndarray):
            sha.update(f"{value.dtype}{value.shape}".encode() + value.tobytes())
        elif isinstance(value, dict):
            for key, one in value.items():
                walk(key)
                walk(one)
        elif isinstance(value, list | tuple):
            for one in value:
                walk(one)
        else:
            sha.update(repr(value).encode())

    walk(state)
    params = state["params"]
    walk(params["w"].data_ptr() == params["tied"].data_ptr())
    walk(params["rest"].untyped_storage().data_ptr() == params["w"].untyped_storage().data_ptr())
    return sha.hexdigest()


SIGNALS = {"SIGKILL": signal.SIGKILL, "SIGSTOP": signal.SIGSTOP}
