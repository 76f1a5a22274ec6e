"""Measure what `--max-rollouts-ahead` gains in slime's `train.py`, and whether the main job still learns.

    python -m benchmarks.ahead.bench_ahead --host-root ../slime --host-python host/bin/python

Each run is added to --output, and those that are there already are not repeated.

speed/K runs slime with two real servers of a tiny model, behind a round-robin router because the prompts are alike.
Response lengths are log-normal with a sigma of 1, and come from a hash of the sample, so that all runs make the same number
of tokens. An engine step lasts at least as long as `COSTS` says: 20 times a model of Qwen3-4B at TP 2 on H200s with
contexts of 3,000 tokens, which was fitted to measured decode steps. Every prefilled token is charged, also when a sample
continues after a weight update. In the synchronous run, training and the weight update are stretched to a quarter of a
step, and the other run gets the same seconds for them. `serial_steps_ratio` compares the engine steps of each rollout's
busiest server, and `speedup` the time of whole steps. Both include the first rollout, which gains nothing. On a busy
machine, real work outlasts the pacing and distorts `speedup`. `charged_speedup` counts only what `COSTS` charges for the
steps that were taken.

model runs slime's rollout functions against a model of eight such servers on a virtual clock (see ahead/modelled.py), so
the load of the machine does not matter. Each of `CASES` compares whole steps with those at K = 0, of which training takes a
quarter. `filtered_speedup` is the lowest with a filter, `worst_ratio` the lowest of all, and `worst_silent_ratio` the lowest
in a run that did not warn. `save_pause_ratio` compares the caller's CPU time in a save of open samples with plain pickling.
A response that starts again is a new draw, as it is without seeds. `length_ratio` is the lowest mean length of the trained
responses over the policy's own, and `loop_ratio` the lowest rate of trained loops over the policy's. The figures that end in
`_alone` are those of K = 0, at which slime drops the slowest groups of its surplus.

learning/K/SEED runs the main job with --use-rollout-logprobs in one process (see trainer/local_job.py), and records its
held-out reward. tis/K/SEED does the same with --use-tis. At K = 0 neither option has anything to correct, so one baseline
serves both.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import commit, machine
from tests.chaos.slime import Slime
from tests.chaos.trials import TrainerRun
from trainer_hooks.audit import audit
from trainer_hooks.events.log import iter_events

AHEAD, ROLLOUTS, SAMPLES, SEEDS = 2, 12, 64, range(1, 6)
#: The seconds of an engine step, and what each request and each prefilled token adds.
COSTS = {"step_s": 0.06, "request_s": 0.0011, "prefill_token_s": 0.0002}
LENGTHS = {"mean_length": 16, "limit": 128}
MODEL = dict(servers=8, groups=16, group_size=8, rollouts=24, sigma=1.0, seed=0, aheads=[AHEAD], over_sampling=1)
MODEL |= dict(passing=1.0, agents=False, reward_s=0.0, cache_tokens=10**9, distribution="independent")
#: The cases with other distributions of the lengths, which modelled.py describes.
LONGER = dict(over_sampling=2, passing=0.6, rollouts=60, limit=512, seed=11)
#: The changes to `MODEL`. slime's scripts with a filter draw twice the batch. A rollout has about 2,800 tokens.
CASES: dict[str, dict[str, Any]] = {
    "plain": {},
    "filter, 80% pass": dict(over_sampling=2, passing=0.8, aheads=[AHEAD, 3]),
    "filter, 60% pass": dict(over_sampling=2, passing=0.6),
    "filter, 40% pass": dict(over_sampling=2, passing=0.4),
    "filter, reasoning": dict(LONGER, distribution="reasoning"),
    "filter, two tasks": dict(LONGER, distribution="two_tasks"),
    "filter, loops": dict(LONGER, distribution="loops"),
    "slow rewards, 60% pass": dict(over_sampling=2, passing=0.6, reward_s=5.0),
    "agents, 80% pass": dict(over_sampling=2, passing=0.8, agents=True, rollouts=6),
    "surplus without a filter": dict(over_sampling=2),
    "equal lengths": dict(sigma=0.0),
    "full cache": dict(cache_tokens=300),
    "cache of half a rollout": dict(cache_tokens=1400),
    "cache of little more than a rollout": dict(cache_tokens=3400),
    "saving": dict(limit=2000),
}
#: The cases of --quick, which reach every figure of `model`.
QUICK_CASES = {"filter, loops": dict(CASES["filter, loops"], rollouts=3, limit=128), "saving": dict(limit=100)}
CORRECTIONS = {"learning": "--use-rollout-logprobs", "tis": "--use-tis"}
#: The series of learning runs, by the name of their mean reward.
SERIES = {"reward_synchronous": "learning/0", "reward_ahead": f"learning/{AHEAD}", "reward_ahead_tis": f"tis/{AHEAD}"}
RUNS = (
    ["model"]
    + [f"speed/{k}" for k in (0, AHEAD)]
    + [f"{series}/{seed}" for seed in SEEDS for series in SERIES.values()]
)


def speed(slime: Slime, directory: Path, ahead: int, train_s: float) -> dict[str, Any]:
    """Run slime with paced servers. A `train_s` of 0 stands for a quarter of each step."""
    directory.mkdir(parents=True)
    path = os.pathsep.join(map(str, (ROOT / "benchmarks/ahead", ROOT / "plugins", ROOT)))
    python, prompts = directory / "python", directory / "prompts.jsonl"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={shlex.quote(path)} exec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    prompts.write_text("".join(json.dumps({"prompt": f"q {i}", "answer": ""}) + "\n" for i in range(1000)))
    options = f"""--max-rollouts-ahead {ahead} --use-tis --num-rollout {ROLLOUTS} --num-trainer-cells 1
        --rollout-batch-size {SAMPLES // 4} --global-batch-size {SAMPLES} --rollout-max-response-len {LENGTHS["limit"]}
        --rollout-python {python} --prompt-data {prompts} --rollout-max-requests 128 --rollout-kv-cache-gb 0.05
        --use-dynamic-batch-size --max-tokens-per-gpu 512 --update-weight-buffer-size 536870912
        --router-policy round_robin"""
    settings = COSTS | LENGTHS | {"train_s": train_s, "directory": str(directory)}
    environment = slime._variables() | {"PYTHONPATH": path, "BENCH_AHEAD": json.dumps(settings)}
    with TrainerRun(directory, options.split(), slime._program(directory / "job", "train_host"), environment) as run:
        run.finish(900)
    return speed_figures(directory)


def model(slime: Slime, directory: Path, changes_by_case: dict[str, dict[str, Any]] = CASES) -> dict[str, Any]:
    """Run the cases in slime's environment."""
    directory.mkdir(parents=True)
    cases = json.dumps({name: COSTS | LENGTHS | MODEL | changes for name, changes in changes_by_case.items()})
    path = os.pathsep.join(map(str, (ROOT / "plugins", ROOT)))
    command = [str(slime.python), str(ROOT / "benchmarks/ahead/modelled.py"), str(directory / "results"), cases]
    with open(directory / "log", "w") as log:
        environment = os.environ | slime._variables() | {"PYTHONPATH": path}
        subprocess.run(command, env=environment, stdout=log, stderr=log, check=True, timeout=3600)
    cases_run = json.loads((directory / "results").read_text())
    saving = cases_run.pop("saving")
    for case in cases_run.values():
        train_s = case["0"]["generate_s"] / 3
        for run in case.values():
            run["speedup"] = round(4 * train_s / (run["generate_s"] + train_s), 3)
    return {"settings": MODEL, "cases": cases_run, "saving": saving}


def charged_s(steps: list[list[float]]) -> float:
    """Return what `COSTS` charges for a server's steps, each given as (time, requests, prefilled tokens)."""
    step, request, token = COSTS.values()
    return sum(step + requests * request + tokens * token for _, requests, tokens in steps)


def speed_figures(directory: Path) -> dict[str, Any]:
    """Read the records of a finished run in slime."""
    rollouts = [json.loads(line) for line in (directory / "rollouts").read_text().splitlines()]
    servers = [[[*map(float, line.split())] for line in file.open()] for file in directory.glob("steps-*")]
    steps = [[[row for row in rows if one["began"] <= row[0] <= one["ended"]] for rows in servers] for one in rollouts]
    every_step = [row for rollout in steps for rows in rollout for row in rows]
    return {
        "serial_steps": [max(map(len, rollout)) for rollout in steps],
        "generate_s": [round(one["ended"] - one["began"], 2) for one in rollouts],
        "charged_s": [round(max(map(charged_s, rollout)), 2) for rollout in steps],
        "train_s": fmean(after["began"] - before["ended"] for before, after in pairwise(rollouts)),
        "prefilled_tokens": int(sum(row[2] for row in every_step)),
        "trained_tokens": sum(length for one in rollouts for _, length in one["samples"]),
        "batches": f"{hash(tuple(tuple(sample) for one in rollouts for sample in one['samples'])):x}",
        "staleness_mean": fmean(one.get("rollout/staleness_mean", 0) for one in rollouts),
        "audit_problems": audit(iter_events(directory / "events.jsonl")).problems,
    }


def learning(directory: Path, correction: str, ahead: int, seed: int) -> dict[str, Any]:
    """Run the main job."""
    from benchmarks.trainer import local_job

    options = f"--max-rollouts-ahead {ahead} {correction} --seed {seed} --rollout-seed {seed} --output-dir {directory}"
    local_job.run(options.split())
    rows = [json.loads(line) for line in (directory / "metrics.jsonl").read_text().splitlines()]
    first, *trained, last = rows
    return {
        "before": first["eval/reward"],
        "after": last["eval/reward"],
        "staleness_mean": fmean(row.get("rollout/staleness_mean", 0) for row in trained),
        "lowest_ess": min(row["train/ess"] for row in trained),
    }


def summarize(runs: dict[str, Any]) -> dict[str, Any]:
    """Return the figures for which the runs are there."""
    figures: dict[str, Any] = {}
    if (base := runs.get("speed/0")) and (ahead := runs.get(f"speed/{AHEAD}")):
        base_s, ahead_s = (fmean(run["generate_s"]) + run["train_s"] for run in (base, ahead))
        figures["serial_steps_ratio"] = sum(ahead["serial_steps"]) / sum(base["serial_steps"])
        figures["speedup"] = base_s / ahead_s
        train_s = sum(base["charged_s"]) / 3
        figures["charged_speedup"] = 4 * train_s / (sum(ahead["charged_s"]) + train_s)
        figures["training_share"] = base["train_s"] / base_s
        figures["prefill_ratio"] = ahead["prefilled_tokens"] / base["prefilled_tokens"]
        figures["same_batches"] = base["batches"] == ahead["batches"]
    if modelled := runs.get("model"):
        cases = {name: case[str(AHEAD)] for name, case in modelled["cases"].items()}
        figures["filtered_speedup"] = min(run["speedup"] for name, run in cases.items() if name.startswith("filter"))
        figures["worst_ratio"] = min(run["speedup"] for run in cases.values())
        figures["worst_silent_ratio"] = min(run["speedup"] for run in cases.values() if not run["warning"])
        for figure in ("length_ratio", "loop_ratio"):
            for ahead, suffix in ((AHEAD, ""), (0, "_alone")):
                found = (case[str(ahead)] for name, case in modelled["cases"].items() if name.startswith("filter"))
                figures[figure + suffix] = min(run[figure] for run in found if figure in run)
        figures["save_pause_ratio"] = modelled["saving"]["pause_s"] / modelled["saving"]["plain_s"]
    for figure, series in SERIES.items():
        rewards = [run["after"] for name, run in runs.items() if name.startswith(f"{series}/")]
        if len(rewards) > 1:
            figures[figure] = fmean(rewards)
            figures[f"{figure}_standard_error"] = stdev(rewards) / math.sqrt(len(rewards))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host-root", help="checkout of slime (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", help="Python of slime's environment (default: $SLIME_PYTHON)")
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS, help="the runs to measure (default: all)")
    parser.add_argument("--output", type=Path, default=RESULTS / "ahead-cpu.json", help="JSON file for the results")
    parser.add_argument("--quick", action="store_true", help="run only a short case of `model`, and store nothing")
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="ahead-"))
    print(f"The logs are in {directory}", flush=True)
    if args.quick:
        modelled = model(Slime.find(args.host_root, args.host_python), directory / "model", QUICK_CASES)
        print(json.dumps(summarize({"model": modelled})))
        return
    runs = json.loads(args.output.read_text())["runs"] if args.output.exists() else {}
    for name in (name for name in args.runs if name not in runs):
        kind, *numbers = name.split("/")
        if kind in CORRECTIONS:
            found = learning(directory / name, CORRECTIONS[kind], *map(int, numbers))
        elif kind == "model":
            found = model(Slime.find(args.host_root, args.host_python), directory / name)
        elif name == "speed/0" or "speed/0" in runs:
            train_s = runs["speed/0"]["train_s"] if "speed/0" in runs else 0.0
            found = speed(Slime.find(args.host_root, args.host_python), directory / name, int(numbers[0]), train_s)
        else:
            parser.error(f"{name} needs the training time of speed/0; measure that first")
        runs[name] = found | {"commit": commit()}
        details = {"costs": COSTS, "lengths": LENGTHS, "machine": machine(), "runs": runs}
        args.output.write_text(json.dumps(summarize(runs) | details, indent=1) + "\n")
    print(json.dumps(summarize(runs), indent=1))


if __name__ == "__main__":
    main()
