"""Start and supervise one process per rank of a rollout server, without Ray. The leader rank serves HTTP."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any

from megatron_rollout.config import ConfigError
from megatron_rollout.distributed.ports import HeldPort, answers, is_loopback
from megatron_rollout.fault_injection import arm_fault
from megatron_rollout.serve.args import make_settings, make_spec

logger = logging.getLogger(__name__)

WATCH_S = 1.0
#: The startup timeout. Large models take long to load.
_START_S = 1800.0
#: Default variables of a rank. The NCCL settings equal SGLang's, because they must match the trainer's.
_ENVIRONMENT = dict(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", NCCL_CUMEM_ENABLE="0", NCCL_NVLS_ENABLE="0")


def _check_gpus(needed: int) -> None:
    """Raise ConfigError if this node has GPUs, but too few usable ones."""
    import torch

    seen = torch.cuda.device_count()  # This also counts GPUs whose driver is too old.
    if seen and not torch.cuda.is_available():
        hint = 'install a build for their driver, or set CUDA_VISIBLE_DEVICES="" to compute on the CPU'
        raise ConfigError([f"torch {torch.__version__} cannot use the {seen} GPUs here: {hint}"])
    if 0 < seen < needed:
        raise ConfigError([f"--base-gpu-id, --tp-size: GPU {needed - 1} is not among the {seen} that are visible"])


def wait_at_gate(host: str, port: int) -> None:
    """Block until POST /gate/activate, which a colocated trainer sends once it has freed its GPU memory."""
    opened = threading.Event()

    class Gate(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            call = f"{self.command} {self.path}"
            self.send_response(200 if call in ("GET /health", "POST /gate/activate") else 404)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")
            if call == "POST /gate/activate":
                opened.set()

        do_POST = do_GET

        def log_message(self, *_: Any) -> None: ...

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

    with Server((host.strip("[]"), port), Gate) as server:
        threading.Thread(target=server.serve_forever, name="gate", daemon=True).start()
        opened.wait()
        server.shutdown()


class CellEnded(RuntimeError):
    """A rank failed to start or exited. The message names the rank and the cause."""


class Rank:
    """The process of one rank. It exits when its pipe closes, so it never outlives the supervisor.

    Args:
        number: The rank in the cell.
        index: The rank on this node.
        task: Further inputs of `run_rank`.
    """

    def __init__(self, args: argparse.Namespace, number: int, index: int, **task: Any) -> None:
        self.number = number
        self.pipe, theirs = Pipe()
        gpu = args.base_gpu_id + index  # All GPUs stay visible, because CUDA IPC handles refer to them by index.
        faults = args.faults_from_stdin and index == 0  # For chaos tests.
        code = (
            "import sys; from megatron_rollout.serve.supervisor import run_rank; sys.exit(run_rank(int(sys.argv[1])))"
        )
        self.process = subprocess.Popen(
            [sys.executable, "-c", code, str(theirs.fileno())],
            stdin=None if faults else subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
            env=_ENVIRONMENT | os.environ,
        )
        theirs.close()
        self.pipe.send({"rank": number, "gpu": gpu, "faults": faults, "seed": args.random_seed, **task})

    def ending(self) -> str:
        code = self.process.wait(5.0)
        return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"


def run_cell(args: argparse.Namespace) -> None:
    """Run this machine's part of the cell, and print the URL once it serves. Raises CellEnded when a rank has ended."""
    local, rest = divmod(args.tp_size * args.pp_size, args.nnodes)
    if rest:
        raise ConfigError(
            [f"--nnodes {args.nnodes} does not divide the {args.tp_size * args.pp_size} ranks of the cell"]
        )
    _check_gpus(args.base_gpu_id + local)
    spec, settings = make_spec(args), make_settings(args)
    host, _, port = (args.dist_init_addr if args.nnodes > 1 else "127.0.0.1:0").rpartition(":")
    store, http = (host.strip("[]"), int(port)), None
    if args.node_rank == 0:
        if not args.api_key and not is_loopback(args.host):
            logger.warning("--host %s without --api-key: whoever reaches this server can use and change it", args.host)
        http, meeting = HeldPort(args.host, args.port), HeldPort(*store)  # Held until this process exits.
        store = meeting.host, meeting.port
        if args.gated_launch_port:
            wait_at_gate(args.host, args.gated_launch_port)
    elif args.gated_launch_port:
        socket.getaddrinfo(*store)  # Fail now if the host name is unknown.
        logger.warning("waiting for the cell's first machine at %s", args.dist_init_addr)
        while not answers(store):  # The startup timeout begins when the gate opens.
            time.sleep(WATCH_S)
    task = dict(spec=spec, settings=settings, store=store, http_port=http.port if http else 0)
    ranks: list[Rank] = []
    try:
        for i in range(local):
            ranks.append(Rank(args, args.node_rank * local + i, i, **task))
        _wait_until_up(ranks)
        if http:
            print(http.url, flush=True)
        while all(rank.process.poll() is None for rank in ranks):
            time.sleep(WATCH_S)
        ended = [rank for rank in ranks if rank.process.poll() is not None]
        gone = min(ended, key=lambda rank: rank.process.returncode)  # A rank killed by a signal is the root cause.
        raise CellEnded(f"rank {gone.number} of cell 0 is gone ({gone.ending()})")
    finally:  # Free the GPU memory before exiting.
        for rank in ranks:
            rank.process.kill()
        for rank in ranks:
            rank.process.wait(10.0)


def _wait_until_up(ranks: Sequence[Rank]) -> None:
    deadline = time.monotonic() + _START_S
    starting: dict[Any, Rank] = {rank.pipe: rank for rank in ranks}
    while starting:
        answered = wait(starting, max(0.0, deadline - time.monotonic()))
        if not answered:
            late = [rank.number for rank in starting.values()]
            raise CellEnded(f"cell 0: ranks {late} were not up within {_START_S:g} s")
        rank = starting.pop(answered[0])
        try:
            error = rank.pipe.recv()
        except EOFError:
            error = f"it ended while it started ({rank.ending()})"
        if error:
            raise CellEnded(f"cell 0: rank {rank.number}: {error}")


def run_rank(pipe: int) -> int:
    """Run one rank, whose task arrives through `pipe`. Rank 0 also serves the rendezvous store and HTTP."""
    owner = Connection(pipe)
    task = owner.recv()
    threading.Thread(target=_end_with_owner, args=(owner,), name="owner", daemon=True).start()
    if task["faults"]:
        threading.Thread(target=_take_faults, name="faults", daemon=True).start()
    spec, rank, (host, port) = task["spec"], task["rank"], task["store"]
    try:
        from megatron_rollout.rank.worker import LocalWorker

        worker = LocalWorker(deterministic=spec.engine.deterministic, local_rank=task["gpu"])
        if rank == 0:
            worker.serve_world_store(_START_S, host, port)
        worker.join_world(host, port, rank, spec.tp * spec.pp, _START_S)
        worker.start_rollout(spec, cell=0, timeout_s=_START_S, seed=task["seed"])
        if rank == 0:
            worker.serve_http(task["settings"], port=task["http_port"])
    except Exception as error:  # The supervisor reports every startup error.
        traceback.print_exc()
        owner.send(f"{type(error).__name__}: {error}")
        return 1
    owner.send("")
    worker.wait()
    time.sleep(WATCH_S)  # Let pending requests receive their error responses.
    os._exit(1)  # Closing the process groups could hang, and an open port would make the server look alive.


def _end_with_owner(owner: Connection) -> None:
    with contextlib.suppress(EOFError, OSError):
        owner.recv()  # Blocks until the supervisor exits.
    os._exit(1)


def _take_faults() -> None:
    for line in sys.stdin:
        arm_fault(*line.split())
