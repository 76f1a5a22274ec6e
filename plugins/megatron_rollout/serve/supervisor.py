"""Start and supervise one process per rank of a rollout server, without Ray. The leader rank serves HTTP."""

from __future__ import annotations

import argparse
import logging
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.connection import wait
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.distributed.ports import HeldPort, answers, is_loopback
from megatron_rollout.model.hub import model_name
from megatron_rollout.rank.progress import HEARTBEAT_S
from megatron_rollout.serve.args import make_settings, make_spec
from megatron_rollout.serve.attention_dp import group_tokens
from megatron_rollout.serve.rank_process import START_S, CellEnded, RankProcess, kill_ranks
from megatron_rollout.serve.serving import Serving, first_sigterm
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)

WATCH_S = 1.0


def _check_gpus(needed: int) -> None:
    """Raise ConfigError if this node has GPUs, but too few usable ones."""
    import torch

    seen = torch.cuda.device_count()  # This also counts GPUs whose driver is too old.
    if seen and not torch.cuda.is_available():
        hint = 'install a build for their driver, or set CUDA_VISIBLE_DEVICES="" to compute on the CPU'
        raise ConfigError([f"torch {torch.__version__} cannot use the {seen} GPUs here: {hint}"])
    if 0 < seen < needed:
        raise ConfigError([f"--base-gpu-id, --tp-size: GPU {needed - 1} is not among the {seen} that are visible"])


def _gpu_of(args: argparse.Namespace, index: int) -> int:
    """Return the GPU of this node's rank `index`. All GPUs stay visible, because CUDA IPC handles refer to their index."""
    return args.base_gpu_id + index * args.gpu_id_step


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


def start_rank(args: argparse.Namespace, index: int, started: RankProcess | None, **task: Any) -> RankProcess:
    """Send this node's rank `index` its task, the inputs of `run_rank`. Without `started`, it gets a new process."""
    faults = args.faults_from_stdin and index == 0
    process = started or RankProcess.start(reads_stdin=faults)
    process.pipe.send({"gpu": _gpu_of(args, index), "faults": faults, "seed": args.random_seed, **task})
    return process


def _checked_spec(args: argparse.Namespace, local: int) -> RolloutSpec:
    _check_gpus(_gpu_of(args, local - 1) + 1)
    return make_spec(args)


def _summary(spec: RolloutSpec) -> str:
    from megatron_rollout.runtime.device import gpu_count

    engine = spec.engine
    ranks = spec.tp * spec.pp
    hardware = f"{ranks} GPU{'s' if ranks > 1 else ''}" if gpu_count() else "the CPU"
    tokens = group_tokens(spec)
    groups = f" in each of {spec.attention_dp} attention DP groups" if spec.attention_dp > 1 else ""
    text = (
        f"{model_name(spec.hf_checkpoint)} on {hardware} in {engine.dtype}, with a context of "
        f"{engine.max_sequence_length:,} tokens and a KV cache of {tokens:,}{groups}."
    )
    if tokens < engine.max_sequence_length:
        text += " Requests that exceed the KV cache need a larger --rollout-kv-cache-gb."
    return text


def run_cell(args: argparse.Namespace, started: Sequence[RankProcess] = ()) -> None:
    """Run this node's part of the cell, and print the URL once it serves. Return once SIGTERM has drained it.

    Args:
        started: Processes to use for the first ranks. With at least one, this process does not import torch.

    Raises:
        ConfigError: The options do not fit the model or the GPUs.
        CellEnded: A rank has exited or hangs. All have been killed.
    """
    world_size = args.tp_size * args.pp_size
    local, rest = divmod(world_size, args.nnodes)
    if rest:
        raise ConfigError([f"--nnodes {args.nnodes} does not divide the {world_size} ranks of the server"])
    kill_ranks(started[local:])
    spec = started[0].call(_checked_spec, args, local) if started else _checked_spec(args, local)
    summary = started[0].call(_summary, spec) if started else _summary(spec)
    settings = make_settings(args)
    host, _, port = (args.dist_init_addr if args.nnodes > 1 else "127.0.0.1:0").rpartition(":")
    store, http = (host.strip("[]"), int(port)), None
    if args.node_rank == 0:
        if not (settings.token or settings.admin_token or is_loopback(args.host)):
            logger.warning("--host %s without --api-key: whoever reaches this server can use and change it.", args.host)
        http, meeting = HeldPort(args.host, args.port), HeldPort(*store)  # Held until this process exits.
        store = meeting.host, meeting.port
        if args.gated_launch_port:
            wait_at_gate(args.host, args.gated_launch_port)
    elif args.gated_launch_port:
        socket.getaddrinfo(*store)  # Fail now if the host name is unknown.
        logger.warning("waiting for the server's first node at %s", args.dist_init_addr)
        while not answers(store):  # The startup timeout begins when the gate opens.
            time.sleep(WATCH_S)
    task = dict(spec=spec, settings=settings, store=store, http_port=http.port if http else 0)
    # The followers of an idle leader wait in a collective, which must not time out.
    task["dist_timeout_s"] = dist_timeout_s = max(args.dist_timeout, 3 * HEARTBEAT_S)
    ranks: dict[int, RankProcess] = {}
    try:
        for i in range(local):
            number = args.node_rank * local + i
            ranks[number] = start_rank(args, i, started[i] if i < len(started) else None, rank=number, **task)
        _wait_until_up(ranks, max(START_S, dist_timeout_s))
        serving = Serving(ranks, args.watchdog_timeout, has_owner=args.faults_from_stdin)
        with first_sigterm(catch=not args.variables.force_shutdown) as stop:
            if http:
                print(f"The server is ready: {summary}", file=sys.stderr, flush=True)
                print(http.url, flush=True)
            serving.watch(stop)
    finally:  # Free the GPU memory before exiting.
        kill_ranks(list(ranks.values()))


def _wait_until_up(ranks: Mapping[int, RankProcess], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    starting: dict[Any, int] = {rank.pipe: number for number, rank in ranks.items()}
    while starting:
        answered = wait(starting, max(0.0, deadline - time.monotonic()))
        if not answered:
            raise CellEnded(f"ranks {list(starting.values())} did not start within {timeout_s:g} s")
        number = starting.pop(answered[0])
        try:
            error = ranks[number].pipe.recv()
        except (EOFError, ConnectionError):  # A rank that has not read its task resets the connection.
            error = f"it exited during startup ({ranks[number].ending()})"
        if error:
            raise CellEnded(f"rank {number}: {error}")
