"""A rollout cell as a server of its own: `megatron-rollout-server --model-path DIR`, or `python -m megatron_rollout.serve`.

It takes what `python -m sglang.launch_server` takes, and speaks its wire (and OpenAI's): a trainer that starts SGLang by a
command line starts this instead. Options of SGLang's that a cell has too are translated; those that only tune SGLang are
ignored with a warning; every other one is refused by name, all in one message. It prints its URL once it serves.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any

from megatron_rollout.config import KV_MODES, ConfigError, EngineConfig
from megatron_rollout.engine.architecture import Architecture, read_architecture
from megatron_rollout.http.ports import TOKEN_VARIABLE, FrontendSettings, HeldPort, answers, is_loopback
from megatron_rollout.http.tools import REASONING_PARSERS, TOOL_CALL_PARSERS
from megatron_rollout.process import arm_fault
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)

_WATCH_S = 1.0
#: A large model loads for a long time.
_START_S = 1800.0
#: Of a rank, where nothing else is set. NCCL's are as in SGLang: trainers count on it, and a group's ends must agree.
_ENVIRONMENT = dict(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", NCCL_CUMEM_ENABLE="0", NCCL_NVLS_ENABLE="0")
#: Of a weight on a GPU.
_BYTES = 2
#: Options of SGLang's that a cell has no use for: without them it does the same. They say how fast it is done, how attention
#: and experts are spread over its GPUs, what is logged; drafts change no sample, and adapters are merged into the weights.
HARMLESS = (
    "nccl-port", "gpu-id-step", "skip-server-warmup", "enable-draft-weights-cpu-backup",
    "enable-metrics", "enable-weights-cpu-backup", "engine-info-bootstrap-port", "device", "tokenizer-", "served-model-name",
    "cuda-graph-", "disable-cuda-graph", "attention-backend", "sampling-backend", "chunked-prefill-size", "grammar-backend",
    "max-prefill-tokens", "max-total-tokens", "page-size", "disable-radix-cache", "disable-overlap-schedule",
    "disable-custom-all-reduce", "watchdog-timeout", "decode-log-interval", "log-", "schedule-", "stream-interval",
    "load-balance-method", "moe-", "disable-piecewise-cuda-graph", "enable-nan-detection",
    "speculative-", "enable-dp-lm-head", "deepep-mode", "nsa-", "mamba-", "disable-shared-experts-fusion",
    "fp8-gemm-backend", "model-loader-extra-config", "enable-lora", "max-lora", "lora-backend", "lora-target-modules",
    "experts-shared-outer-loras", "attn-dp-size", "attn-cp-size", "no-enable-decoder-swa-bounded-replay",
    "kt-", "lora-use-virtual-experts",  # trainers name these two at their defaults
)  # fmt: skip


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> None:  # type: ignore[override]
        raise ConfigError([message])


def parser() -> argparse.ArgumentParser:
    """Options that a cell has under two names carry SGLang's and the trainers'."""
    made = _Parser(prog="megatron-rollout-server", description=__doc__.splitlines()[0], allow_abbrev=False)
    add = made.add_argument
    add("--model-path", "--model", "--hf-checkpoint", required=True, help="Hugging Face checkpoint directory")
    add("--host", default="127.0.0.1", help=f"who may call is up to --api-key or ${TOKEN_VARIABLE}")
    add("--port", type=int, default=0, help="default: any free one")
    add("--api-key", default=os.environ.get(TOKEN_VARIABLE), help="bearer token that callers must send")
    add("--admin-api-key", help="bearer token that changes of the cell need, instead of the other one")
    add("--tp-size", "--tp", "--tensor-parallel-size", "--tensor-model-parallel-size", type=int, default=1)
    add("--pp-size", "--pp", "--pipeline-parallel-size", "--pipeline-model-parallel-size", type=int, default=1)
    add("--context-length", "--max-context-length", type=int, help="default: the model's")
    add("--max-running-requests", "--rollout-max-requests", type=int, help="samples that are decoded at once")
    add("--mem-fraction-static", type=float, help="share of a GPU's memory for weights and KV cache")
    add("--rollout-kv-cache-gb", type=float, help="KV cache of one rank, in GB; instead of --mem-fraction-static")
    add("--rollout-kv-mode", choices=KV_MODES, default="persist", help="what becomes of the KV cache during a pause")
    add("--rollout-prefix-cache", action="store_true", help="share KV blocks of equal prompts")
    add("--rollout-attention-backend", default="auto", help="auto, flash, triton or torch")
    add("--deterministic", "--enable-deterministic-inference", action="store_true", help="exact repetition")
    add("--trust-remote-code", action="store_true", help="run a tokenizer that comes as code with the model")
    add("--enable-memory-saver", action="store_true", help="the memory of the weights can be released and taken back")
    add("--load-format", choices=("auto", "safetensors", "dummy"), default="auto", help="dummy: wait for an update")
    add(
        "--enable-return-routed-experts",
        "--use-rollout-routing-replay",
        action="store_true",
        help="answers may say which experts each token went through",
    )
    add("--chat-template", help="Jinja file that chats are rendered with (default: the model's own template)")
    add("--tool-call-parser", choices=("auto", *TOOL_CALL_PARSERS), help="no need: a response tells its own format")
    add("--reasoning-parser", choices=REASONING_PARSERS, help="chats have thoughts in `reasoning_content`")
    add("--random-seed", "--seed", type=int, default=1, help="not of samples: to repeat, a request brings its seed")
    add("--base-gpu-id", type=int, default=0, help="the first GPU of this node's ranks, among the visible ones")
    add("--nnodes", type=int, default=1, help="machines that the cell is spread over")
    add("--node-rank", type=int, default=0, help="which of them this is")
    add("--dist-init-addr", help="HOST:PORT at which they meet")
    add("--gated-launch-port", type=int, help="take no GPU memory before POST /gate/activate comes to this port")
    add("--end-with-parent", action="store_true", help="end when the process that started it does")
    add("--faults-from-stdin", action="store_true", help=argparse.SUPPRESS)
    add("--dtype", choices=("auto", "bfloat16"), help="no other, but float32 without GPUs")
    add("--kv-cache-dtype", choices=("auto", "bfloat16", "bf16"), help="no other")
    add("--dp-size", "--dp", "--data-parallel-size", type=int, default=1, help="1: start more servers instead")
    add("--enable-dp-attention", action="store_true", help="--dp-size has no effect: it says how attention is spread")
    add(
        "--ep-size",
        "--ep",
        "--expert-parallel-size",
        type=int,
        default=1,
        help="no need: experts are spread over all ranks",
    )
    return made


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Raises ConfigError with everything that a cell cannot do, an unsupported model among it."""
    args, rest = parser().parse_known_args(argv)
    names = [word.partition("=")[0].removeprefix("--").replace("_", "-") for word in rest if word.startswith("--")]
    problems = [f"--{line}" for line in option_problems(dict.fromkeys(names) | {"chat-template": args.chat_template})]
    if not 0 <= (args.mem_fraction_static or 0) <= 1:
        problems.append(f"--mem-fraction-static {args.mem_fraction_static:g}: a share is between 0 and 1")
    if args.dp_size != 1 and not args.enable_dp_attention:
        problems.append(f"--dp-size {args.dp_size}: a rollout cell is one replica; start more servers")
    if args.nnodes > 1 and not args.dist_init_addr:
        problems.append(f"--nnodes {args.nnodes}: --dist-init-addr must say where the machines meet")
    problems += model_problems(args.model_path, args.tp_size, args.pp_size, args.context_length)
    if problems:
        raise ConfigError(problems)
    asked = args.tp_size, args.pp_size
    args.tp_size, args.pp_size = found = layout(read_architecture(args.model_path), *asked)
    if asked != found:
        logger.warning("TP %d x PP %d does not divide this model: the cell has TP %d x PP %d", *asked, *found)
    return args


def option_problems(options: Mapping[str, Any]) -> list[str]:
    """What a cell neither has nor can ignore of SGLang's options, a line each. options: {name without dashes: its value, or
    None if that does not matter}."""
    known, found = parser()._option_string_actions, []
    for name, value in options.items():
        if name.startswith(HARMLESS):
            logger.warning("%s has no effect on Megatron rollout cells", name)
        elif (ours := known.get(f"--{name}")) is None:
            found.append(f"{name}: a rollout cell has no such setting; leave it out")
        elif ours.choices and value is not None and value not in ours.choices:
            found.append(f"{name} {value}: a rollout cell has {', '.join(ours.choices)}; leave it out")
        elif name == "chat-template" and value is not None and not (value.endswith(".jinja") and Path(value).is_file()):
            found.append(f"{name} {value}: a rollout cell has none of SGLang's own templates; give a .jinja file")
    return found


def layout(architecture: Architecture, tp: int, pp: int) -> tuple[int, int]:
    """TP and PP of a cell of tp x pp ranks: these, or more PP where TP does not divide the model.

    Raises ValueError if nothing fits, with the next smaller number of ranks that does.
    """
    for ranks in range(tp * pp, 0, -1):
        for stages in (n for n in range(pp, ranks + 1) if ranks % n == 0):
            if _fits(architecture, ranks // stages, stages):
                if ranks < tp * pp:
                    raise ValueError(f"{tp * pp} GPUs a cell do not divide this model; {ranks} would")
                return ranks // stages, stages
    raise ValueError(
        f"{pp} pipeline stages of this model's {architecture.num_layers} layers: one would have no attention"
    )


def _fits(architecture: Architecture, tp: int, pp: int) -> bool:
    try:
        architecture.over(tp).check_parallel(tp=tp, pp=pp)
    except ValueError:
        return False
    delta = architecture.delta  # megatron-core's engine needs a layer with a KV cache in every stage
    return delta is None or not any(delta.layers.issuperset(stage) for stage in architecture.stages(pp))


def model_problems(checkpoint: str, tp: int, pp: int, context_length: int | None) -> list[str]:
    """Why a cell of TP x PP ranks cannot generate with this model, a line each. Reads its config.json."""
    try:
        architecture = read_architecture(checkpoint)
        layout(architecture, tp, pp)
        architecture.check_context("--context-length", context_length)
    except (ValueError, OSError) as error:
        return [str(error)]
    return []


def make_spec(args: argparse.Namespace) -> RolloutSpec:
    """Raises ConfigError for sizes that do not fit together."""
    from megatron_rollout import device  # loads torch, which a mistake in the options need not wait for

    architecture = read_architecture(args.model_path)
    kv_cache_gb = args.rollout_kv_cache_gb
    if args.mem_fraction_static and not kv_cache_gb and device.on_gpu():
        kv_cache_gb = _kv_cache_gb(args, architecture, device.total_memory())
    engine = EngineConfig.for_device(
        "cuda" if device.on_gpu() else "cpu",
        max_sequence_length=args.context_length or architecture.max_positions,
        kv_cache_management_mode=args.rollout_kv_mode,
        enable_prefix_caching=args.rollout_prefix_cache,
        attention_backend=args.rollout_attention_backend,
        deterministic=args.deterministic,
        return_routed_experts=args.enable_return_routed_experts,
        max_requests=args.max_running_requests,
        buffer_size_gb=kv_cache_gb,
    )
    return RolloutSpec(
        hf_checkpoint=args.model_path,
        engine=replace(engine, max_requests=_max_requests(engine, architecture, args.tp_size, args.pp_size)),
        tp=args.tp_size,
        pp=args.pp_size,
        load_weights=args.load_format != "dummy",
        releasable_weights=args.enable_memory_saver,
        trust_remote_code=args.trust_remote_code,
    )


def _max_requests(engine: EngineConfig, architecture: Architecture, tp: int, pp: int) -> int:
    """So few that the states of gated delta layers leave half of the cache, and a multiple of TP for megatron-core."""
    requests = engine.max_requests
    if (delta := architecture.delta) is not None:
        each = max(delta.state_gb(stage, tp) for stage in architecture.stages(pp))
        while requests * each > engine.buffer_size_gb / 2:
            requests //= 2
    requests = max(1, requests // tp) * tp
    if requests != engine.max_requests:
        logger.warning("this cell decodes %d samples at once, not %d", requests, engine.max_requests)
    return requests


def _kv_cache_gb(args: argparse.Namespace, architecture: Architecture, total: int) -> float:
    """What --mem-fraction-static leaves for the KV cache of one rank on a GPU of `total` bytes, in megatron-core's GB
    of 2^30 bytes."""
    from megatron_rollout.engine.weights import hf_shapes

    share = max(map(len, architecture.stages(args.pp_size))) / architecture.num_layers / args.tp_size
    weights = _BYTES * sum(map(math.prod, hf_shapes(architecture).values())) * share
    left = (args.mem_fraction_static * total - weights) / 2**30
    if left <= 0:
        given = f"--mem-fraction-static {args.mem_fraction_static:g} of {total / 1e9:.0f} GB"
        raise ConfigError([f"{given} leaves none for a KV cache beside {weights / 1e9:.0f} GB of weights"])
    return left


def make_settings(args: argparse.Namespace) -> FrontendSettings:
    return FrontendSettings(
        host=args.host,
        token=args.api_key or None,
        admin_token=args.admin_api_key,
        separate_reasoning=args.reasoning_parser is not None,
        chat_template=Path(args.chat_template).read_text() if args.chat_template else None,
    )


def _check_gpus(needed: int) -> None:
    """Raises ConfigError if this machine has GPUs, but not so many that can be used."""
    import torch

    seen = torch.cuda.device_count()  # also those whose driver is too old
    if seen and not torch.cuda.is_available():
        hint = 'install a build for their driver, or set CUDA_VISIBLE_DEVICES="" to compute on the CPU'
        raise ConfigError([f"torch {torch.__version__} cannot use the {seen} GPUs here: {hint}"])
    if 0 < seen < needed:
        raise ConfigError([f"--base-gpu-id, --tp-size: GPU {needed - 1} is not among the {seen} that are visible"])


def wait_at_gate(host: str, port: int) -> None:
    """Serve GET /health and POST /gate/activate until the latter has come: a trainer that shares the GPUs opens the gate
    when its own memory is settled."""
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


# -- the cell: a process for each of its ranks on this machine, without Ray; the leader's serves HTTP -----------------------


class CellEnded(RuntimeError):
    """The message has the rank and the first cause."""


class Rank:
    """The process of rank `number`. It ends with this one, whatever ends that: only this one has the other end of its pipe.

    index: among the ranks of this machine. task: what else `run_rank` needs.
    """

    def __init__(self, args: argparse.Namespace, number: int, index: int, **task: Any) -> None:
        self.number = number
        self.pipe, theirs = Pipe()
        gpu = args.base_gpu_id + index  # it sees all: a trainer may name the GPU of a tensor by its number
        faults = args.faults_from_stdin and index == 0  # see `process`; tests only
        code = "import sys; from megatron_rollout.serve import run_rank; sys.exit(run_rank(int(sys.argv[1])))"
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
    spec, settings = make_spec(args), make_settings(args)
    local, rest = divmod(spec.tp * spec.pp, args.nnodes)
    if rest:
        raise ConfigError([f"--nnodes {args.nnodes} does not divide the {spec.tp * spec.pp} ranks of the cell"])
    _check_gpus(args.base_gpu_id + local)
    host, _, port = (args.dist_init_addr if args.nnodes > 1 else "127.0.0.1:0").rpartition(":")
    store, http = (host.strip("[]"), int(port)), None
    if args.node_rank == 0:
        if not args.api_key and not is_loopback(args.host):
            logger.warning("--host %s without --api-key: whoever reaches this server can use and change it", args.host)
        http, meeting = HeldPort(args.host, args.port), HeldPort(*store)  # held until this process ends
        store = meeting.host, meeting.port
        if args.gated_launch_port:
            wait_at_gate(args.host, args.gated_launch_port)
    elif args.gated_launch_port:
        socket.getaddrinfo(*store)  # raises for a name that will never answer
        logger.warning("waiting for the cell's first machine at %s", args.dist_init_addr)
        while not answers(store):  # the time for the start counts from when the gate opens
            time.sleep(_WATCH_S)
    task = dict(spec=spec, settings=settings, store=store, http_port=http.port if http else 0)
    ranks: list[Rank] = []
    try:
        for i in range(local):
            ranks.append(Rank(args, args.node_rank * local + i, i, **task))
        _wait_until_up(ranks)
        if http:
            print(http.url, flush=True)
        while all(rank.process.poll() is None for rank in ranks):
            time.sleep(_WATCH_S)
        ended = [rank for rank in ranks if rank.process.poll() is not None]
        gone = min(ended, key=lambda rank: rank.process.returncode)  # one that was killed, not those that followed it
        raise CellEnded(f"rank {gone.number} of cell 0 is gone ({gone.ending()})")
    finally:  # their memory is free afterwards, and the ports when this process ends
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
    """The process of one rank. store: (host, port) at which the ranks meet. Rank 0 serves it, and HTTP on `http_port`; the
    owner holds both. gpu: which one of those that this process sees."""
    owner = Connection(pipe)
    task = owner.recv()
    threading.Thread(target=_end_with_owner, args=(owner,), name="owner", daemon=True).start()
    if task["faults"]:
        threading.Thread(target=_take_faults, name="faults", daemon=True).start()
    spec, rank, (host, port) = task["spec"], task["rank"], task["store"]
    try:
        from megatron_rollout.worker import LocalWorker

        worker = LocalWorker(deterministic=spec.engine.deterministic, local_rank=task["gpu"])
        if rank == 0:
            worker.serve_world_store(_START_S, host, port)
        worker.join_world(host, port, rank, spec.tp * spec.pp, _START_S)
        worker.start_rollout(spec, cell=0, timeout_s=_START_S, seed=task["seed"])
        if rank == 0:
            worker.serve_http(task["settings"], port=task["http_port"])
    except Exception as error:  # the owner has to hear of it, whatever it is
        traceback.print_exc()
        owner.send(f"{type(error).__name__}: {error}")
        return 1
    owner.send("")
    worker.wait()
    time.sleep(_WATCH_S)  # those who wait for an answer hear why
    os._exit(1)  # hosts take a server that listens for one that lives; its groups may never close


def _end_with_owner(owner: Connection) -> None:
    with contextlib.suppress(EOFError, OSError):
        owner.recv()  # nothing more comes
    os._exit(1)


def _take_faults() -> None:
    for line in sys.stdin:
        arm_fault(*line.split())


# -- the command ---------------------------------------------------------------------------------------------------------


def _end_with(parent: int) -> None:
    """Watched, not left to the kernel's death signal: that one comes when the thread ends that started this process."""
    while os.getppid() == parent != 1:  # 1 from the beginning: it died while this process loaded its modules
        time.sleep(_WATCH_S)
    os._exit(0)  # the ranks end with this process, also while they start


def main(argv: Sequence[str] | None = None) -> int:
    """Ends with 0 at SIGINT or SIGTERM, returns 1 with one line on stderr if the cell did not start or has ended."""
    parent = os.getppid()
    logging.basicConfig(level="WARNING", format="%(levelname)s %(message)s")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(0))
    try:
        args = parse(sys.argv[1:] if argv is None else argv)
        if args.end_with_parent:
            threading.Thread(target=_end_with, args=(parent,), name="parent", daemon=True).start()
        run_cell(args)
    except (CellEnded, ConfigError, ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
