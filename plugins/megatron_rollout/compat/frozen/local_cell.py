"""b584427's `LocalCell`: the ranks of a rollout cell as child processes, which exit with their owner."""

from __future__ import annotations

import json
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import connection
from pathlib import Path
from typing import IO, Any

from megatron_rollout.distributed.ports import FrontendSettings, HeldPort
from megatron_rollout.types import RolloutSpec


class CellStartFailed(RuntimeError):
    """A rank did not start, and the cell was killed. The message names the rank and the cause."""


@dataclass(frozen=True)
class RankTask:
    """The inputs of one rank's process. `report_fd` is an inherited pipe for the outcome of its start."""

    spec: RolloutSpec
    cell: int
    rank: int
    store: tuple[str, int]
    http_port: int | None
    report_fd: int
    settings: FrontendSettings
    seed: int
    threads: int
    timeout_s: float


class LocalCell:
    """Deprecated. Use `python -m megatron_rollout.serve`.

    Args:
        http: The held port on which the leader serves, or None on the cell's other nodes.
        devices: The value of CUDA_VISIBLE_DEVICES for each local rank.
        node, nodes, store: This node's index, the number of nodes, and the rendezvous store that node 0 serves.
        python: The interpreter of another environment for the ranks.
        timeout_s: The startup timeout.
    """

    def __init__(
        self,
        spec: RolloutSpec,
        *,
        http: HeldPort | None,
        settings: FrontendSettings,
        cell: int = 0,
        devices: Sequence[str] | None = None,
        node: int = 0,
        nodes: int = 1,
        store: HeldPort | tuple[str, int] | None = None,
        seed: int = 1,
        threads: int = 1,
        python: str | None = None,
        timeout_s: float = 600.0,
    ) -> None:
        world = spec.tp * spec.pp
        if world % nodes:
            raise ValueError(f"a cell of {world} ranks cannot be spread evenly over {nodes} machines")
        local = world // nodes
        if devices is not None and len(devices) != local:
            raise ValueError(f"{len(devices)} devices for the {local} ranks that the cell has on this machine")
        if nodes > 1 and store is None:
            raise ValueError("a cell over several machines needs the address of its store")
        self.spec = spec
        self.cell = cell
        self.url = http.url if http is not None else None
        self.processes: list[subprocess.Popen[bytes]] = []
        self._http, self._settings, self._devices = http, settings, devices
        self._ranks = range(node * local, (node + 1) * local)
        self._store = store
        self._seed, self._threads, self._timeout_s = seed, threads, timeout_s
        self._python = python
        self._reports: dict[int, IO[bytes]] = {}
        self._deadline = 0.0

    def start(self) -> None:
        """Start the processes without waiting for them."""
        self._deadline = time.monotonic() + self._timeout_s
        store = self._store = self._store or HeldPort()
        address = (store.host, store.port) if isinstance(store, HeldPort) else store
        try:
            for i, rank in enumerate(self._ranks):
                device = None if self._devices is None else self._devices[i]
                self._spawn(rank, address, device)
        except BaseException:
            self.kill()
            raise

    def _spawn(self, rank: int, address: tuple[str, int], device: str | None) -> None:
        reader, writer = os.pipe()
        task = RankTask(
            spec=self.spec,
            cell=self.cell,
            rank=rank,
            store=address,
            http_port=self._http.port if rank == 0 and self._http else None,
            report_fd=writer,
            settings=self._settings,
            seed=self._seed,
            threads=self._threads,
            timeout_s=self._timeout_s,
        )
        process = subprocess.Popen(
            _command(self._python),
            stdin=subprocess.PIPE,
            pass_fds=[writer],
            env=_environment(device, isolated=self._python is not None),
        )
        self.processes.append(process)
        os.close(writer)
        self._reports[rank] = os.fdopen(reader, "rb")
        assert process.stdin is not None
        with suppress(BrokenPipeError):  # `wait` reports that the process has exited.
            process.stdin.write(pickle.dumps(task))
            process.stdin.flush()

    def wait(self) -> str | None:
        """Wait for all local ranks, and return the URL if the leader is one of them. Raises CellStartFailed."""
        starting: dict[Any, int] = {reader: rank for rank, reader in self._reports.items()}
        try:
            while starting:
                if not (ready := connection.wait(starting, max(0.0, self._deadline - time.monotonic()))):
                    late = sorted(starting.values())
                    raise CellStartFailed(f"cell {self.cell}: ranks {late} were not up within {self._timeout_s:g} s")
                self._take_report(starting.pop(ready[0]))
        except BaseException:
            self.kill()
            raise
        return self.url

    def _take_report(self, rank: int) -> None:
        with self._reports[rank] as reader:
            line = reader.readline()
        if not line:
            process = self.processes[rank - self._ranks.start]
            raise CellStartFailed(f"cell {self.cell}: rank {rank} ended while it started ({_ending(process, 5.0)})")
        if error := json.loads(line).get("error"):
            raise CellStartFailed(f"cell {self.cell}: rank {rank}: {error}")

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self.processes]

    def death(self) -> str:
        """Describe the first rank that has exited, or return ""."""
        for rank, process in zip(self._ranks, self.processes, strict=False):
            if process.poll() is not None:
                return f"rank {rank} of cell {self.cell} is gone ({_ending(process, 0)})"
        return ""

    def kill(self, timeout_s: float = 10.0) -> None:
        """Kill all ranks and free the ports. Raises TimeoutError if a process remains after `timeout_s`."""
        for held in (self._http, self._store):
            if isinstance(held, HeldPort):
                held.close()
        for process in self.processes:
            if process.poll() is None:
                process.kill()
        deadline = time.monotonic() + timeout_s
        for process in self.processes:
            try:
                process.wait(max(0.01, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                raise TimeoutError(f"process {process.pid} is still there {timeout_s:g} s after SIGKILL") from None
            if process.stdin is not None:
                with suppress(BrokenPipeError):
                    process.stdin.close()
        for reader in self._reports.values():
            reader.close()

    def __enter__(self) -> LocalCell:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()


#: Runs a module of this package in another environment, without exposing the packages installed next to it.
_RUN_MODULE = """
import importlib.util, runpy, sys
path, module = sys.argv[1:]
spec = importlib.util.spec_from_file_location("megatron_rollout", path + "/__init__.py", submodule_search_locations=[path])
sys.modules[spec.name] = package = importlib.util.module_from_spec(spec)
spec.loader.exec_module(package)
runpy.run_module(module, run_name="__main__", alter_sys=True)
"""


def _command(python: str | None) -> list[str]:
    module = "megatron_rollout.compat.frozen.local_rank"
    if python is None:
        return [sys.executable, "-m", module]
    return [python, "-c", _RUN_MODULE, str(Path(__file__).resolve().parents[2]), module]


def _environment(device: str | None, *, isolated: bool) -> Mapping[str, str]:
    environ = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", **os.environ}
    if isolated:
        environ = {name: value for name, value in environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    return environ if device is None else {**environ, "CUDA_VISIBLE_DEVICES": device}


def _ending(process: subprocess.Popen[bytes], timeout_s: float) -> str:
    try:
        code = process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        return "it closed its report"
    return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
