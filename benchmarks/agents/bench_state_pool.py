"""How well recurrent states and KV blocks share the cache, beside an earlier checkout. ALL TIMES ARE MODELLED.

    python -m benchmarks.agents.bench_state_pool --baseline CHECKOUT [--first-seed 100] [--seconds S] [--output FILE]

Both trees run the same workloads with the same bytes of cache, around the modelled GPUs of agent_model.py. Token counts
come from the real scheduler. A speed is the baseline's time / ours. Models without recurrent layers are left out, because
they have no such pool.

- `nano_prefill_over_minimum`, `nano_prefill_over_minimum_before`: for 128 agents on Nemotron 3 Nano with Miles' settings,
  the prefilled tokens / those that a cache without limit would need, in the worst task.
- `nano_worst_speed`: the lowest speed of those tasks, and of long single turns on that server.
- `others_worst_speed`, `others_speed`: the lowest speed of the drawn workloads with Gated DeltaNet, and the geometric mean.

Runs that --output already has are not repeated. With --seconds, the script starts no run after that time and exits with
status 3. The same command then continues.
"""

from __future__ import annotations

import argparse
import dataclasses
import gc
import json
import math
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from benchmarks import RESULTS
from benchmarks.agents import agent_model, agent_shortcuts
from benchmarks.agents.agent_workloads import Workload, World
from benchmarks.result_file import Results

AGENT_TASKS = ("coding", "documents", "search")
_KEPT = ("modelled_s", "prefilled_tokens", "least_prefilled_tokens")


def workloads(first_seed: int, count: int) -> dict[str, Workload]:
    """Return Nano's workloads and the first `count` drawn ones with Gated DeltaNet. Every third has a small cache."""
    plain = dict(rewrites=False, updates=None, update_s=0, aborts=False, judge=False, evaluation=False)
    nano = Workload(1, "Mamba-2", agent_model.NANO, 1, "", 128, group=8, rollouts=1, tool_s=(2.0, 1.0), **plain)
    found = {f"Nano, 128 x {task}": dataclasses.replace(nano, task=task) for task in AGENT_TASKS}
    found["Nano, 256 x partial rollouts"] = dataclasses.replace(nano, task="partial rollouts", agents=256)
    drawn = map(Workload.draw, range(first_seed, first_seed + count * len(agent_model.MODELS)))
    for one in (one for one in drawn if one.cache == "Gated DeltaNet"):
        workload = one if one.seed % 3 else dataclasses.replace(one, cache_share=round(one.cache_share / 3, 2))
        found[f"seed {one.seed}: {one.model}, {one.agents} x {one.task}"] = workload
    return found


def run_all(named: dict[str, Workload], results: Results, tree: str, stop_at: float) -> None:
    """Add the missing runs with the `megatron_rollout` of this process."""
    rank = agent_model.set_up()
    gc.freeze()
    gc.set_threshold(100_000)
    for name, workload in named.items():
        if f"{name}, {tree}" in results:
            continue
        if time.time() > stop_at:
            sys.exit(3)
        hardware = workload.hardware
        world = World(agent_model.ModelledServer(rank, hardware, rule=True))
        with agent_shortcuts.shortcuts():
            workload.run(world)
        run = {key: value for key, value in world.figures().items() if key in _KEPT}
        run |= {"cache_tokens": hardware.cache_tokens, "states": hardware.max_requests + hardware.size.snapshots}
        results.add(f"{name}, {tree}", run)
        print(f"{name}, {tree}: {run}", flush=True)


def figures(names: list[str], results: Results) -> dict[str, Any]:
    def worst_prefill(tree: str) -> float:
        runs = [results[f"Nano, 128 x {task}, {tree}"] for task in AGENT_TASKS]
        return round(max(run["prefilled_tokens"] / run["least_prefilled_tokens"] for run in runs), 2)

    speeds = {
        name: round(results[f"{name}, baseline"]["modelled_s"] / results[f"{name}, ours"]["modelled_s"], 3)
        for name in names
    }
    others = [speed for name, speed in speeds.items() if not name.startswith("Nano")]
    return {
        "times": "modelled",
        "nano_prefill_over_minimum": worst_prefill("ours"),
        "nano_prefill_over_minimum_before": worst_prefill("baseline"),
        "nano_worst_speed": min(speed for name, speed in speeds.items() if name.startswith("Nano")),
        "others_worst_speed": min(others),
        "others_speed": round(geometric_mean(others), 3),
        "speeds": speeds,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, required=True, help="a checkout of the release to compare with")
    parser.add_argument("--first-seed", type=int, default=100, help="the seed of the first drawn workload")
    parser.add_argument("--workloads", type=int, default=10, help="how many workloads to draw")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no run after this time")
    parser.add_argument("--output", type=Path, default=RESULTS / "state-pool-cpu.json")
    parser.add_argument("--baseline-until", type=float, help=argparse.SUPPRESS)  # This process is the baseline's.
    args = parser.parse_args()
    named = workloads(args.first_seed, args.workloads)
    if args.baseline_until is not None:
        run_all(named, Results(args.output), "baseline", args.baseline_until)
        return
    stop_at = time.time() + args.seconds
    if not (args.baseline / "plugins/megatron_rollout").is_dir():
        parser.error(f"--baseline {args.baseline} has no plugins/megatron_rollout")
    known = Results(args.output)
    if any(f"{name}, baseline" not in known for name in named):
        command = [
            sys.executable,
            "-m",
            "benchmarks.agents.bench_state_pool",
            *sys.argv[1:],
            "--baseline-until",
            str(stop_at),
        ]
        git = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, cwd=args.baseline)
        commit = git.stdout.strip() or "unknown"
        environment = os.environ | {"PYTHONPATH": str(args.baseline / "plugins"), "SOURCE_COMMIT": commit}
        if status := subprocess.run(command, env=environment).returncode:
            sys.exit(status)
    results = Results(args.output)
    run_all(named, results, "ours", stop_at)
    found = figures(list(named), results)
    args.output.write_text(json.dumps(found | json.loads(args.output.read_text()) | found, indent=1) + "\n")
    print(json.dumps(found))


if __name__ == "__main__":
    main()
