"""Measure the overhead of trainer cells in slime, and the cost of a failure with and without them.

    SLIME_ENVIRONMENT/bin/python -m benchmarks.cells.bench_host_cells [--quick] [--output FILE]

It runs on the CPU over gloo, in the environment from `tests/hosts/make_env.sh slime`. The last line of stdout is JSON:

    overhead: The median ratio of the step time of two one-rank cells to that of slime's own two data-parallel ranks.
        The two run alternately.
    redo_steps: The time from a cell's declared death to the commit of the retried step, in normal steps. One of two
        cells gets SIGKILL before its vote, in slime's train.py on Ray.
    detection_s: The time from the kill until the cell is declared dead.
    back_s: The time from then until its replacement has healed.
    restart_s: The time that plain slime needs to start and finish one step. It excludes redoing the steps since the
        last checkpoint.

A short run on 2 CPU cores gave these figures. A step of two trainer cells takes 1.00 times as long as one of slime's
own two data-parallel ranks (--quick).
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

from benchmarks import ROOT

SUPPORT = ROOT / "tests/hosts/support"
sys.path.insert(0, str(SUPPORT))

from environment import use_testbed

use_testbed()

import slime

from benchmarks.result_file import commit, machine
from tests.chaos.testbed import no_gpu  # noqa: F401  It lets slime be imported without a GPU.
from tests.chaos.testbed.job import make_job, options
from trainer_hooks.audit import audit
from trainer_hooks.events.log import Event, read_events

TRAIN = Path(slime.__file__).parents[1] / "train.py"
# The model is large enough that computation outweighs the coordination messages.
SHAPE = dict(layers=4, hidden=256, heads=4, kv_heads=4, head_dim=64, ffn=1024)
KILLED, ROLLOUTS = 1, 3
DEADLINE_S = 600.0


def overhead(job: Path, directory: Path, rounds: int) -> dict[str, float]:
    """Time plain slime and trainer cells alternately on the same rollouts."""
    from cells import cells_of, whole_batch
    from worlds import Harness, call

    with Harness(job, "--global-batch-size", "16", "--actor-num-gpus-per-node", "2") as host:
        (world,) = host.start(size=2)
        whole = whole_batch(host, 0)
        halves = host.batch(0, dp_size=2)
        alone, together = [], []
        with cells_of(job, directory, "--global-batch-size", "16", rollouts=rounds) as (group,):
            for rollout in range(rounds):
                began = time.monotonic()
                call([world], "train", rollout, halves)
                between = time.monotonic()
                group.async_train(rollout, [SimpleNamespace(inner=whole)])
                alone.append(between - began)
                together.append(time.monotonic() - between)
    ratios = [b / a for a, b in zip(alone[1:], together[1:], strict=True)]
    return {"overhead": median(ratios), "step_s": median(alone[1:]), "cells_step_s": median(together[1:])}


def train(job: Path, *more: str, launcher: bool) -> float:
    """Run slime's train.py on its own Ray cluster, and return its duration in seconds."""
    program = ["trainer_hooks.slime", str(TRAIN)] if launcher else [str(TRAIN)]
    words = [*program, *options(job, "--global-batch-size", "16", *more, gpus=2)]
    began = time.monotonic()
    with open(job / "train.log", "w") as log:
        subprocess.run(
            [sys.executable, "-m", "tests.chaos.testbed.on_ray", "2", *words],
            check=True,
            timeout=DEADLINE_S,
            stdout=log,
            stderr=subprocess.STDOUT,
        )
    return time.monotonic() - began


def one_killed(job: Path, directory: Path) -> dict[str, float]:
    """Run slime with one injected cell failure, and return the detection, retry and heal figures."""
    fault = f"before_vote:SIGKILL:trainer:1@{KILLED}"
    more = ("--num-trainer-cells", "2", "--output-dir", str(directory), "--on-cell-failure", "continue")
    train(
        job, *more, "--num-rollout", str(ROLLOUTS), "--enable-fault-injection", "--inject-fault", fault, launcher=True
    )
    events = read_events(directory / "events.jsonl")
    if problems := audit(events).problems:
        raise RuntimeError(f"the run's log is not clean: {problems[0]}")

    def when(kind: str, **fields: Any) -> Event:
        return next(e for e in events if e.kind == kind and all(e.get(n) == v for n, v in fields.items()))

    dead = when("cell_dead", cell=1)
    redone = when("committed", rollout_id=KILLED)
    normal = when("committed", rollout_id=0).time - when("accepted", rollout_id=0).time
    back = next((e.time for e in events if e.kind == "heal" and e["source"] is not None), None)
    return {
        "detection_s": when("fault_observed")["seconds"],
        "redo_steps": (redone.time - dead.time) / normal,
        **({} if back is None else {"back_s": back - dead.time}),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer rounds, under 5 minutes on two free cores")
    parser.add_argument("--output", type=Path, help="also write the results to this JSON file")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        job = make_job(Path(scratch) / "job", **SHAPE)
        figures: dict[str, Any] = overhead(job, Path(scratch) / "cells", 6 if given.quick else 20)
        print(json.dumps(figures), file=sys.stderr)
        figures |= one_killed(job, Path(scratch) / "killed")
        figures["restart_s"] = train(job, "--num-rollout", "1", launcher=False)
    if given.output:
        given.output.parent.mkdir(parents=True, exist_ok=True)
        given.output.write_text(json.dumps({"machine": machine(), "commit": commit(), **figures}, indent=1) + "\n")
    print(json.dumps(figures))


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    main()
