"""Measure what an unmerged LoRA adapter on all projections costs in decode throughput. One rank, random weights."""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from benchmarks.shapes import SHAPES, hold_all, write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.runtime import device
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams


def start_rank(model: str, config: EngineConfig) -> Any:
    """Make this process a rollout cell of one rank with random weights."""
    device.setup_process()
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.rank.rollout_rank import RolloutRank

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    with tempfile.TemporaryDirectory() as directory:
        rank = RolloutRank(RolloutSpec(str(write_config(model, Path(directory))), config, load_weights=False))
    rank.do_randomize_weights(0)
    return rank


def tokens_per_second(engine: Any, batch: int, prompt: int, steps: int) -> float:
    """Return the decode throughput at the median step. CPUs are timed by processor time."""
    clock = time.perf_counter if device.on_gpu() else time.process_time
    for i in range(batch):
        engine.add(GenerationRequest(str(i), (i,) * prompt, SamplingParams(max_new_tokens=steps, ignore_eos=True)))
    seconds = []
    while engine.has_work:
        start = clock()
        engine.step()
        seconds.append(clock() - start)
    return batch / statistics.median(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=SHAPES, default="small-cpu")
    parser.add_argument("--rank", type=int, default=32)
    parser.add_argument("--batch", type=int, nargs="+", default=[8, 64])
    parser.add_argument("--prompt", type=int, default=128)
    parser.add_argument("--steps", type=int, default=64)
    parser.add_argument("--repeats", type=int, default=1, help="alternate this often and take medians")
    args = parser.parse_args()
    config = EngineConfig.for_device(
        "cuda" if device.on_gpu() else "cpu", max_sequence_length=args.prompt + args.steps, max_requests=max(args.batch)
    )
    rank = start_rank(args.model, hold_all(args.model, config))
    shapes = {name: shape for name, shape in rank.loader.expected.items() if "_proj" in name and len(shape) == 2}
    matrix = torch.randn(args.rank, max(map(max, shapes.values())), device=device.device()) * 1e-3
    pairs = {name: (matrix[:, :columns], matrix[:, :rows].T) for name, (rows, columns) in shapes.items()}
    rates: dict[tuple[int, bool], list[float]] = {}
    for lora in (False, True) * args.repeats:
        rank.adapter.load("bench", pairs if lora else {}, 1.0)
        if rank.adapter.reallocated:
            rank.engine.recapture_graphs()
        for batch in args.batch:
            rates.setdefault((batch, lora), []).append(tokens_per_second(rank.engine, batch, args.prompt, args.steps))
    for batch in args.batch:
        plain, adapted = (statistics.median(rates[batch, lora]) for lora in (False, True))
        print(f"batch {batch}: {plain:.0f} tokens/s, with LoRA {adapted:.0f} ({adapted / plain - 1:+.0%})")


if __name__ == "__main__":
    main()
