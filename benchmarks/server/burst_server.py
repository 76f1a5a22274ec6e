"""The server of `bench_burst.py`: the real HTTP server, step loop and runner around a model that computes nothing.

It uses whichever `megatron_rollout` is on the path, and prints its port. For each line that it reads, it prints the
processor time that it has spent since the last one, by part.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import tempfile
import time
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

import torch

import megatron_rollout
from benchmarks.shapes import SHAPES, write_config
from megatron_rollout import device
from megatron_rollout.config import EngineConfig
from megatron_rollout.distributed import parallel
from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.types import RolloutSpec

warnings.filterwarnings("ignore")
device.setup_process()  # This must precede the import of megatron-core.

from megatron_rollout.engine.forward import Forward  # noqa: E402
from megatron_rollout.http.app import build_app, serve  # noqa: E402
from megatron_rollout.http.leader import LeaderClient  # noqa: E402
from megatron_rollout.rank.rollout_rank import RolloutRank  # noqa: E402
from megatron_rollout.rank.step_loop import StepLoop  # noqa: E402

SHAPES["host-only"] = SHAPES["qwen3-4b"] | dict(
    num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1, num_key_value_heads=1, head_dim=4
)


def _rank() -> RolloutRank:
    """Build a rank that samples from two logits per row, and then returns random tokens of the whole vocabulary."""
    config = EngineConfig(
        dtype="float32", async_scheduling=True, max_requests=1024, max_sequence_length=40960, buffer_size_gb=0.012
    )
    Forward.__call__ = lambda _, residual, images=None: residual
    with tempfile.TemporaryDirectory() as directory:
        path = write_config("host-only", Path(directory), tokenizer=True)
        rank = RolloutRank(RolloutSpec(str(path), config, load_weights=False))
        rank.do_randomize_weights(0)
    logits, sample = torch.zeros(1024, 2), rank.engine.sampler.sample
    random_tokens = torch.randint(300, rank.architecture.vocab_size, (2048,))

    def sample_any(logits: torch.Tensor, slots: list[int], **options: Any) -> tuple[torch.Tensor, Any]:
        tokens, draws = sample(logits, slots, **options)
        draws.tokens = random_tokens[time.monotonic_ns() % 1021 :][: len(slots)]
        return tokens, draws

    rank.engine.runner._logits = lambda _, batch: logits[: batch.sampling]
    rank.engine.sampler.sample = sample_any
    return rank


def main() -> None:
    parallel.init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    parallel.init_megatron()
    rank = _rank()
    loop = StepLoop(rank, torch.distributed.HashStore())
    server = serve(build_app(LeaderClient(loop)), bind_socket("127.0.0.1", 0))
    http_clock = time.pthread_getcpuclockid(server.ident)
    spent: Counter[str] = Counter()
    marks = {"http": time.clock_gettime(http_clock), "loop": 0.0}

    def charge(thread: str, now: float, part: str) -> None:
        spent[part] += now - marks[thread]
        marks[thread] = now

    def timed_step() -> None:
        admits, unfinished = bool(rank.engine.scheduler.waiting_request_ids), loop.outstanding()
        if not spent["last_steps"]:
            charge("http", time.clock_gettime(http_clock), "requests")
        step()
        part = "first_steps" if admits else "last_steps" if loop.outstanding() < unfinished else "decode_steps"
        charge("loop", time.thread_time(), part)
        marks["last_step_at"] = time.monotonic()

    step, loop._step = loop._step, timed_step
    gc.collect()
    gc.freeze()  # As a server does.
    loop.start()
    print(json.dumps({"port": server.port, "source": megatron_rollout.__file__}), flush=True)
    for _ in sys.stdin:
        charge("http", time.clock_gettime(http_clock), "replies")
        print(json.dumps({**spent, "last_step_at": marks["last_step_at"]}), flush=True)
        spent.clear()
    os._exit(0)  # The step loop never ends.


if __name__ == "__main__":
    main()
