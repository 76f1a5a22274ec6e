"""Time slime's training with the defaults of --run-dir, beside slime alone. Half of the tokens have no advantage.

    SLIME_ENVIRONMENT/bin/python -m benchmarks.cells.bench_zero_advantages [--no-reference] [--cycles N] [--output FILE]

The loss is that of the example scripts on slime's main branch: score centering with 128 top logprobs per token, and a
reference pass with a KL coefficient of 0, which --no-reference leaves out. It needs slime v0.4.0 or later.

One rank of slime alone and one cell of one rank, with lean steps and low-memory logprobs, take turns on the same rollouts,
on the CPU. The model has 5 million parameters. A rollout has four groups of four samples, and two of the groups have equal
rewards. Each figure is slime's CPU time over the cell's, which includes the plugin's driver:

    train_speedup: The sums over whole cycles of nine lean rollouts and a complete one, as in a long run.
    lean_speedup: The median of the lean rollouts.
    complete_speedup: The median of the complete rollouts, which omit nothing.

The first rollout is not counted. --output keeps the figures of the other loss.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import sys
import tempfile
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from types import SimpleNamespace
from typing import Any

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from environment import RELEASE, use_testbed

use_testbed()

import psutil
import torch

from benchmarks.image.options import REFERENCE, SCORE_CENTERING, TOP_TOKENS
from benchmarks.result_file import commit, machine, update_json
from tests.chaos.testbed import no_gpu  # noqa: F401  It lets slime be imported without a GPU.
from tests.chaos.testbed.job import ANSWERS, make_job
from trainer_hooks.frameworks.options.lean_steps import COMPLETE_EVERY, WARM_UP_ROLLOUTS, is_lean
from trainer_hooks.frameworks.options.rules import LOW_MEMORY
from trainer_hooks.samples.zero_advantages import LEAN

#: The output layer then takes about a tenth of a pass, as in Qwen3-4B.
VOCABULARY = 1536
SHAPE = dict(layers=4, hidden=256, heads=4, kv_heads=4, head_dim=64, ffn=1024)
OPTIONS = f"--global-batch-size 16 --data-pad-size-multiplier 8 --lr 1e-6 {SCORE_CENTERING}"
_SPECIAL_TOKENS = 3


def write_job(directory: Path) -> Path:
    """Write one rollout, whose even groups have equal rewards. All groups have the same lengths, of 150 to 250 tokens."""
    characters = "".join(chr(0x4E00 + number) for number in range(VOCABULARY - _SPECIAL_TOKENS))
    job, rng = make_job(directory, rollouts=1, characters=characters, **SHAPE), random.Random(0)
    saved, generator = torch.load(job / "0.pt"), torch.Generator().manual_seed(0)
    lengths = [rng.randint(150, 250) for _ in range(ANSWERS)]
    for row, sample in enumerate(saved["samples"]):
        group, answer = divmod(row, ANSWERS)
        response = lengths[answer] - 20
        top = torch.randn(response, VOCABULARY, generator=generator).log_softmax(-1).topk(TOP_TOKENS)
        sample["tokens"] = [rng.randrange(_SPECIAL_TOKENS, VOCABULARY) for _ in range(lengths[answer])]
        sample |= {"response_length": response, "rollout_log_probs": [-math.log(VOCABULARY)] * response}
        sample |= {"rollout_topk_token_ids": top.indices.int(), "rollout_topk_log_probs": top.values}
        sample["reward"] = float(group % 2 == 0 or answer == 0)
    torch.save(saved, job / "0.pt")
    return job


def _cpu_seconds(processes: Iterable[psutil.Process], train: Callable[[], object]) -> float:
    before = {process: sum(process.cpu_times()[:2]) for process in processes}
    train()
    return round(sum(sum(process.cpu_times()[:2]) - seconds for process, seconds in before.items()), 2)


def measure(job: Path, output: Path, options: list[str], rollouts: int) -> list[dict[str, float]]:
    """Return the CPU seconds of both trainers in each rollout. They swap their order each time."""
    from cells import cells_of, whole_batch
    from worlds import Harness, call

    seconds, driver = [], psutil.Process()
    with Harness(job, *options, "--num-rollout", str(rollouts)) as host:
        (world,) = host.start()
        split, whole = host.batch(0, dp_size=1), [SimpleNamespace(inner=whole_batch(host, 0))]
        with cells_of(job, output, *options, LEAN, LOW_MEMORY, cells=1, rollouts=rollouts) as (group,):
            of_slime = {psutil.Process(process.pid) for process in world.processes}
            of_cell = {driver, *driver.children(recursive=True)} - of_slime
            for rollout in range(rollouts):
                turns = [
                    ("slime", of_slime, partial(call, [world], "train", rollout, split)),
                    ("cell", of_cell, partial(group.async_train, rollout, whole)),
                ]
                seconds.append({name: _cpu_seconds(*turn) for name, *turn in turns[:: (-1) ** rollout]})
                print(f"rollout {rollout}: {seconds[-1]}", file=sys.stderr)
    return seconds


def figures_of(seconds: list[dict[str, float]]) -> dict[str, Any]:
    """Return the figures that the module's docstring defines."""
    lean: list[float] = []
    complete: list[float] = []
    for rollout, times in enumerate(seconds[1:], 1):
        (lean if is_lean(rollout, 0) else complete).append(times["slime"] / times["cell"])
    slime_s, cell_s = (sum(times[name] for times in seconds[WARM_UP_ROLLOUTS + 1 :]) for name in ("slime", "cell"))
    return {
        "train_speedup": round(slime_s / cell_s, 3),
        "lean_speedup": round(median(lean), 3),
        "lean_quartiles": [round(ratio, 3) for ratio in quantiles(lean)],
        "complete_speedup": round(median(complete), 3),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--no-reference", action="store_true", help="train without a reference model")
    parser.add_argument("--cycles", type=int, default=1, help=f"of {COMPLETE_EVERY} rollouts each (default: 1)")
    parser.add_argument("--output", type=Path, help="a JSON file to update")
    given = parser.parse_args()
    if given.cycles < 1:
        parser.error(f"--cycles must be at least 1, got {given.cycles}")
    with tempfile.TemporaryDirectory() as scratch:
        job = write_job(Path(scratch, "job"))
        options = OPTIONS if given.no_reference else f"{OPTIONS} {REFERENCE} --ref-load {job}/hf"
        rollouts = WARM_UP_ROLLOUTS + 1 + given.cycles * COMPLETE_EVERY
        seconds = measure(job, Path(scratch, "cells"), options.split(), rollouts)
    figures = figures_of(seconds)
    print(json.dumps(figures))
    if given.output:
        about = {"release": RELEASE, "machine": machine(), "commit": commit(), "seconds": seconds}
        update_json(given.output, {"no_reference" if given.no_reference else "stock": figures | about})


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    main()
