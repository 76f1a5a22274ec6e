"""The process of one server rank, and the supervisor's handle on it.

The process first runs functions for the supervisor, which therefore needs no torch. It then receives its task and
serves, and reports its progress. The kernel kills it when the supervisor exits, even if it hangs.
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from multiprocessing.connection import Connection, Pipe
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.fault_injection import arm_fault
from megatron_rollout.runtime.process import end_with_parent
from megatron_rollout.runtime.stacks import offer_stacks
from megatron_rollout.runtime.threads import in_daemon_thread
from megatron_rollout.serve.exits import CellEnded as CellEnded

logger = logging.getLogger(__name__)

#: The startup timeout. Large models take long to load.
START_S = 1800.0
#: Seconds that a failed rank waits before it exits, so that pending requests receive their error responses.
LINGER_S = 1.0
#: Seconds between two reports of progress.
_REPORT_S = 0.25
#: The message that asks the leader to finish its requests. The leader sends it back once they have finished.
DRAIN = "drain"
#: Default variables of a rank. The NCCL settings equal SGLang's, because they must match the trainer's.
_ENVIRONMENT = dict(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", NCCL_CUMEM_ENABLE="0", NCCL_NVLS_ENABLE="0")
#: Training scripts allow one hardware queue, in which reading a step's results would wait for the next step.
_LEAST_CONNECTIONS = 8
#: What a rank imports before it serves.
RANK_MODULES = (
    "megatron_rollout.rank.worker",
    "megatron_rollout.rank.rollout_rank",
    "megatron_rollout.http.app",
    "megatron_rollout.serve.supervisor",
    "transformers.models.auto.tokenization_auto",
)


def _rank_environment() -> dict[str, str]:
    """Return this process's variables, without the trainer's CUDA settings that would harm generation."""
    environment = _ENVIRONMENT | os.environ
    # Collectives in CUDA graphs can hang or fault when NCCL registers memory from expandable segments.
    environment.setdefault("NCCL_GRAPH_REGISTER", "0")
    for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"):
        settings = environment.pop(name, "").split(",")
        if kept := ",".join(setting for setting in settings if "expandable_segments" not in setting):
            environment[name] = kept
    connections = environment.get("CUDA_DEVICE_MAX_CONNECTIONS", "")
    if not connections.isdigit() or int(connections) < _LEAST_CONNECTIONS:
        environment["CUDA_DEVICE_MAX_CONNECTIONS"] = str(_LEAST_CONNECTIONS)
    return environment


class RankProcess:
    """The child process of one server rank, which runs `run_rank`, and the pipe to it.

    `process` is a `subprocess.Popen`, or an object with the same methods for waiting and killing.
    """

    def __init__(self, process: Any, pipe: Connection) -> None:
        self.process, self.pipe = process, pipe

    @classmethod
    def start(cls, *, reads_stdin: bool, warm_up_for: str = "") -> RankProcess:
        """Start a process, which is killed when the calling thread ends.

        With `warm_up_for`, it imports in advance what serving that checkpoint needs.
        """
        pipe, child_end = Pipe()
        code = f"import sys; from {__name__} import run_rank; sys.exit(run_rank(int(sys.argv[1]), sys.argv[2]))"
        process = subprocess.Popen(
            [sys.executable, "-c", code, str(child_end.fileno()), warm_up_for],
            stdin=None if reads_stdin else subprocess.DEVNULL,
            pass_fds=[child_end.fileno()],
            env=_rank_environment(),
        )
        child_end.close()
        return cls(process, pipe)

    def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Run `function(*args)` in the rank's process and return the result. The rank must not have its task yet.

        Raises:
            ConfigError: The function rejected its input.
            CellEnded: The process exited or did not answer.
        """
        try:
            self.pipe.send((function, args))
            if not self.pipe.poll(START_S):
                raise CellEnded(f"a rank did not finish its imports within {START_S:g} s")
            result, problem = self.pipe.recv()
        except (EOFError, ConnectionError):
            raise CellEnded(f"a rank exited during startup ({self.ending()})") from None
        if problem is not None:
            raise ConfigError([problem])
        return result

    def ending(self) -> str:
        code = self.process.wait(5.0)
        return f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"


def kill_ranks(ranks: Sequence[RankProcess]) -> None:
    """Kill all processes at once, and wait until they have exited."""
    for rank in ranks:
        rank.process.kill()
    for rank in ranks:
        try:
            rank.process.wait(10.0)
        except subprocess.TimeoutExpired:  # This must not hide why the server ends.
            logger.warning("Process %d has not exited after SIGKILL, and may still hold its GPU.", rank.process.pid)


def run_rank(pipe: int, warm_up_for: str = "") -> int:
    """Run one rank, whose task arrives through `pipe`. Rank 0 also serves the rendezvous store and HTTP."""
    owner = Connection(pipe)
    logging.basicConfig(level="WARNING", format="%(levelname)s %(message)s")
    _hide_import_warnings()
    end_with_parent()
    if warm_up_for and not owner.poll() and not _warm_up(warm_up_for):
        return 1
    try:
        task = _answer_calls(owner)
    except (EOFError, ConnectionError):
        return 1
    asked_to_drain = threading.Event()
    threading.Thread(target=_listen, args=(owner, asked_to_drain), name="owner", daemon=True).start()
    spec, rank, (host, port) = task["spec"], task["rank"], task["store"]
    try:
        from megatron_rollout.rank.worker import LocalWorker

        worker = LocalWorker(deterministic=spec.engine.deterministic, local_rank=task["gpu"])
        if task["faults"]:
            threading.Thread(target=_obey_stdin, args=(worker,), name="stdin", daemon=True).start()
        timeout_s = task["dist_timeout_s"]
        if rank == 0:
            worker.serve_world_store(max(START_S, timeout_s), host, port)
        worker.join_world(host, port, rank, spec.tp * spec.pp, timeout_s)
        worker.start_rollout(spec, cell=0, timeout_s=timeout_s, seed=task["seed"])
        if rank == 0:
            worker.serve_http(task["settings"], port=task["http_port"])
    except Exception as error:  # The supervisor reports every startup error.
        traceback.print_exc()
        owner.send(f"{type(error).__name__}: {error}")
        return 1
    # Slurm and systemd send SIGTERM to all processes. The supervisor ends this one when the requests have finished.
    signal.signal(signal.SIGTERM, lambda *_: None)
    with contextlib.suppress(ConnectionError):
        owner.send("")
        owner.send(offer_stacks())
        _report_until_failure(owner, worker.loop, worker.drain, asked_to_drain)
    time.sleep(LINGER_S)
    os._exit(1)  # Closing the process groups could hang, and an open port would make the server look alive.


def _report_until_failure(owner: Connection, loop: Any, drain: Callable[[], None], asked: threading.Event) -> None:
    """Report the step loop's progress to the supervisor until the engine fails, and then report the failure.

    Once `asked` is set, this also runs `drain`, and reports when that has finished.
    """
    draining: Future[None] | None = None
    while loop.is_alive():
        owner.send(loop.progress())
        if draining is None and asked.is_set():
            draining = in_daemon_thread(drain)
        if draining is not None and draining.done() and loop.error is None:
            owner.send(DRAIN)
        loop.join(_REPORT_S)
    owner.send(loop.error)


def _hide_import_warnings() -> None:
    """Hide the warnings about libraries and settings that only training needs."""
    unused = r"(Transformer Engine|Apex|absl\.logging) .*not installed|full scope is deprecated"
    warnings.filterwarnings("ignore", unused, UserWarning)
    logging.getLogger("torch.utils.cpp_extension").addFilter(lambda record: "No CUDA runtime" not in str(record.msg))


def _warm_up(checkpoint: str) -> bool:
    """Import the modules that a rank needs ahead of time, and return whether the process still holds no GPU memory."""
    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.runtime import device

    device.preload(*RANK_MODULES)
    from megatron_rollout.model.build import transformer_config

    with contextlib.suppress(ValueError, OSError):  # The server reports a bad checkpoint when it starts.
        transformer_config(read_architecture(checkpoint))  # Validating it imports more of megatron-core.
    gc.freeze()
    if allocated := device.holds_gpu_memory():
        logger.warning("A warm spare exits, because one of its imports allocated GPU memory.")
    return not allocated


def _answer_calls(owner: Connection) -> dict[str, Any]:
    """Run the functions that the parent sends with `RankProcess.call`, until it sends this rank's task. Return the task."""
    while not isinstance(message := owner.recv(), dict):
        function, args = message
        try:
            answer: tuple[Any, str | None] = function(*args), None
        except (ValueError, OSError) as error:
            answer = None, str(error)
        owner.send(answer)
    return message


def _listen(owner: Connection, asked_to_drain: threading.Event) -> None:
    """Listen for the supervisor's `DRAIN` message, and exit if the pipe closes.

    That covers a supervisor that exited before this process called `end_with_parent`.
    """
    with contextlib.suppress(EOFError, OSError):
        while owner.recv() == DRAIN:
            asked_to_drain.set()
    os._exit(1)


def _obey_stdin(worker: Any) -> None:
    """Run the commands of the process that started the server. Unlike HTTP, nobody else can reach this channel.

    A line is either a fault to arm, or the arguments of `worker.call` as JSON. For the latter, standard input must be a
    socket, on which the answer is sent.
    """
    for line in sys.stdin:
        if not line.startswith("{"):
            arm_fault(*line.split())
            continue
        try:
            answer = {"result": worker.call(**json.loads(line))}
        except Exception as error:  # The caller raises it.
            answer = {"error": f"{type(error).__name__}: {error}"}
        with contextlib.suppress(OSError):
            os.write(0, json.dumps(answer).encode() + b"\n")
