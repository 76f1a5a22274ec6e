"""Time slime's training with --skip-zero-advantages, beside slime alone.

    SLIME_ENVIRONMENT/bin/python -m benchmarks.cells.bench_zero_advantages [--rounds N] [--output FILE]

One rank of slime alone and one cell of one rank take turns on the same rollouts, on the CPU. The model has 4 million
parameters, and a rollout has four groups of four samples. Each figure is the median over the rounds after the first:

    train_speedup: slime's time over the cell's, when half of the tokens are in groups with equal rewards.
    overhead: The cell's time over slime's, when no group has equal rewards. It includes all that a cell costs.

In the manual's run of 15 rounds, their quartiles were 1.84 to 2.10, and 0.93 to 1.11.
The other keys of --output are kept.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path
from statistics import median, quantiles
from types import SimpleNamespace
from typing import Any

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from environment import use_testbed

use_testbed()

import torch

from benchmarks.result_file import commit, machine, update_json
from tests.chaos.testbed import no_gpu  # noqa: F401  It lets slime be imported without a GPU.
from tests.chaos.testbed.job import ANSWERS, make_job
from trainer_hooks.samples.zero_advantages import SKIP

SHAPE = dict(layers=4, hidden=256, heads=4, kv_heads=4, head_dim=64, ffn=1024)
OPTIONS = ["--global-batch-size", "16", "--data-pad-size-multiplier", "8"]
#: The groups with equal rewards in the job's two rollouts.
EQUAL_GROUPS = {"train_speedup": (0, 2), "overhead": ()}


def write_job(directory: Path) -> Path:
    """Write one rollout for each figure. All groups have the same lengths, of 150 to 250 tokens."""
    job, rng = make_job(directory, rollouts=len(EQUAL_GROUPS), **SHAPE), random.Random(0)
    lengths = [rng.randint(150, 250) for _ in range(ANSWERS)]
    for rollout, equal in enumerate(EQUAL_GROUPS.values()):
        saved = torch.load(job / f"{rollout}.pt")
        for row, sample in enumerate(saved["samples"]):
            group, answer = divmod(row, ANSWERS)
            response = lengths[answer] - 20
            sample["tokens"] = [rng.randrange(3, 38) for _ in range(lengths[answer])]
            sample |= {"response_length": response, "rollout_log_probs": [-3.6] * response}
            sample["reward"] = float(group in equal or answer == 0)
        torch.save(saved, job / f"{rollout}.pt")
    return job


def measure(job: Path, output: Path, rounds: int) -> dict[str, list[dict[str, float]]]:
    """Return the seconds of both trainers, by figure and round. They swap their order in each round."""
    from cells import cells_of, whole_batch
    from worlds import Harness, call

    seconds: dict[str, list[dict[str, float]]] = {name: [] for name in EQUAL_GROUPS}
    with Harness(job, *OPTIONS, "--num-rollout", str(2 * rounds)) as host:
        world = host.start()
        batches = [(host.batch(rollout, dp_size=1), whole_batch(host, rollout)) for rollout in range(len(seconds))]
        with cells_of(job, output, *OPTIONS, SKIP, cells=1, rollouts=2 * rounds) as (group,):
            for rollout in range(2 * rounds):
                number, kind = divmod(rollout, 2)
                split, whole = batches[kind]
                times = {}
                for trainer in ("slime", "cell")[:: (-1) ** number]:
                    began = time.monotonic()
                    if trainer == "slime":
                        call(world, "train", rollout, split)
                    else:
                        group.async_train(rollout, [SimpleNamespace(inner=whole)])
                    times[trainer] = round(time.monotonic() - began, 3)
                list(seconds.values())[kind].append(times)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=16, help="at least 3 (default: 16)")
    parser.add_argument("--output", type=Path, help="a JSON file to update")
    given = parser.parse_args()
    if given.rounds < 3:
        parser.error(f"--rounds must be at least 3, got {given.rounds}")
    with tempfile.TemporaryDirectory() as scratch:
        seconds = measure(write_job(Path(scratch) / "job"), Path(scratch) / "cells", given.rounds)
    ratios = {
        "train_speedup": [times["slime"] / times["cell"] for times in seconds["train_speedup"][1:]],
        "overhead": [times["cell"] / times["slime"] for times in seconds["overhead"][1:]],
    }
    figures: dict[str, Any] = {name: round(median(own), 3) for name, own in ratios.items()}
    figures["quartiles"] = {name: [round(x, 3) for x in quantiles(own)] for name, own in ratios.items()}
    print(json.dumps(figures))
    if given.output:
        update_json(given.output, figures | {"machine": machine(), "commit": commit(), "seconds": seconds})


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    main()
