"""Measure the balance and speed of `seqlen_balanced_partitions`, compared with round-robin assignment.

    python -m benchmarks.bench_sharding [--quick] [--output FILE]

The last line of stdout is JSON. For "free" and "equal" sizes and for "strided" assignment, it has these figures for n
samples in k shards, under the key "n/k":

    excess: (largest load) / max(mean load, longest sample) - 1, averaged over seeds, for the worst length distribution.
    ms: The median CPU time, each the best of three calls.

`reached` says whether each of the benchmark's targets was met.

A short run on 2 CPU cores gave these figures. The fullest shard is 0.14 percent above the mean with at least 16 samples
per shard, and 0.65 percent with 8. Balancing 16,384 samples over 128 shards takes 17 ms (--quick,
results/sharding-cpu.json).
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from statistics import mean, median
from typing import Any

import numpy as np

from benchmarks.result_file import commit, machine
from megatron_rollout.sharding.split import seqlen_balanced_partitions

SIZES = [(64, 4), (256, 8), (256, 32), (512, 64), (2048, 64), (4096, 8), (16384, 128)]
DISTRIBUTIONS = ("lognormal", "uniform", "one long")
MAX_EXCESS, MAX_MS = 0.01, 50.0

PARTITIONERS = {
    "free": lambda costs, k: seqlen_balanced_partitions(costs, k),
    "equal": lambda costs, k: seqlen_balanced_partitions(costs, k, sizes="equal"),
    "strided": lambda costs, k: [list(range(part, len(costs), k)) for part in range(k)],
}


def draw(distribution: str, n: int, seed: int) -> list[int]:
    """Draw `n` sequence lengths that are lognormal, uniform, or short with one long outlier."""
    rng = np.random.default_rng(seed)
    if distribution == "lognormal":
        return np.minimum(rng.lognormal(7, 1, n) + 50, 16_384).astype(int).tolist()
    if distribution == "uniform":
        return rng.integers(1, 16_385, n).tolist()
    costs = rng.integers(50, 513, n)
    costs[rng.integers(n)] = 32_768
    return costs.tolist()


def measure(partitioner: str, costs: list[int], k: int) -> tuple[float, float]:
    """Return the largest partition's relative excess over the lower bound, and the best time in ms."""
    times = []
    for _ in range(3):
        start = time.process_time()
        parts = PARTITIONERS[partitioner](costs, k)
        times.append(1e3 * (time.process_time() - start))
    largest = max(sum(costs[i] for i in part) for part in parts)
    return largest / max(sum(costs) / k, max(costs)) - 1, min(times)


def run(seeds: int) -> dict[str, Any]:
    figures: dict[str, Any] = {"excess": {}, "ms": {}}
    for name in PARTITIONERS:
        excess, ms = figures["excess"].setdefault(name, {}), figures["ms"].setdefault(name, {})
        for n, k in SIZES:
            measured = [[measure(name, draw(d, n, seed), k) for seed in range(seeds)] for d in DISTRIBUTIONS]
            excess[f"{n}/{k}"] = round(max(mean(over for over, _ in one) for one in measured), 6)
            ms[f"{n}/{k}"] = round(median(best for one in measured for _, best in one), 3)
            print(f"{name:>8} {n:>6}/{k:<4} {100 * excess[f'{n}/{k}']:9.4f} %  {ms[f'{n}/{k}']:8.3f} ms", flush=True)
    figures["reached"] = {
        f"free sizes within {MAX_EXCESS:.0%}": max(figures["excess"]["free"].values()) <= MAX_EXCESS,
        f"16384/128 under {MAX_MS:g} ms": max(figures["ms"][name]["16384/128"] for name in PARTITIONERS) < MAX_MS,
    }
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="5 seeds instead of 20")
    parser.add_argument("--output", type=Path, help="write the JSON object to this file too")
    options = parser.parse_args()
    seeds = 5 if options.quick else 20
    figures = {**run(seeds), "seeds": seeds, "machine": machine(), "commit": commit()}
    if options.output:
        options.output.write_text(json.dumps(figures, indent=1) + "\n")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
