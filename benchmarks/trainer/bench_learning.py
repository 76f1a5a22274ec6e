"""Measure what the built-in trainer's defaults learn over many seeds, and its critic beside the true value function.

    python -m benchmarks.trainer.bench_learning [--runs grpo/101 ppo/101 sums/1 ...]

Each run is added to --output, and those that are there already are not repeated. Choose defaults with other seeds than
these. Except for `time`, a run is the trainer's own loop, engine and optimizer in one process (see trainer/local_job.py).

grpo/SEED   The main job. `lowest`, `mean` and `mean_start` are held-out rewards.
tis/SEED    The same with --max-rollouts-ahead 2 --use-tis.
ppo/SEED    The built-in task with a critic. `ppo_explained_variance` is the mean over the seeds' last ten rollouts.
sums/SEED   PPO with SmolLM2-135M-Instruct, which is downloaded, on short and long sums. Its figures are means over the
            second half of the run.
time/NAME   The main job's whole command, with its defaults or with those of release 5eb94af. `time_ratio` compares the
            CPU seconds of all its processes.

Both tasks reward one response to each prompt. The true value of a state is thus the policy's probability of finishing that
response. Explained variances are taken before the critic trains on the samples.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

import torch

from benchmarks import RESULTS
from benchmarks.result_file import commit, machine

SEEDS = range(101, 109)
RUNS = [f"{kind}/{seed}" for kind in ("grpo", "tis") for seed in SEEDS] + [f"ppo/{seed}" for seed in SEEDS[3:6]]
RUNS += ["sums/1", "time/defaults", "time/5eb94af"]
OPTIONS = {
    "grpo": "",
    "tis": "--max-rollouts-ahead 2 --use-tis",
    "ppo": "--advantage-estimator ppo",
    "sums": """--advantage-estimator ppo --normalize-advantages --label-key label --rm-type exact_match
        --num-rollout 10 --num-critic-only-steps 4 --rollout-batch-size 32 --n-samples-per-prompt 1
        --global-batch-size 16 --micro-batch-size 16 --rollout-max-response-len 3 --rollout-max-context-len 32
        --rollout-temperature 0.7 --lr 1e-5 --critic-lr 1e-4 --lr-decay-style linear --value-clip 1""",
}
RELEASED = "--num-rollout 70 --warmup-steps 80 --lr 1e-3 --lr-decay-style constant"
CURVES = ("rollout/reward", "rollout/explained_variance", "rollout/true_explained_variance")


def reversal(tokenizer: Any, prompt: list[int]) -> list[int]:
    return [*prompt[-2::-1], tokenizer.eos_token_id]


def total(tokenizer: Any, prompt: list[int]) -> list[int]:
    return tokenizer.encode(f" {sum(int(word) for word in tokenizer.decode(prompt).split() if word.isdigit())}")


def with_true_values(answer: Callable[[Any, list[int]], list[int]]) -> Callable[..., Any]:
    """Return a `freeze` that also records the explained variance of the true value function."""
    from transformers import AutoTokenizer

    from trainer_hooks.trainer import rollout
    from trainer_hooks.trainer.step.advantages import explained_variance

    tokenizers = {}

    def freeze(args: argparse.Namespace, groups: Any, data: Any) -> Any:
        data, metrics = rollout.freeze(args, groups, data)
        if not tokenizers:
            tokenizers["own"] = AutoTokenizer.from_pretrained(args.hf_checkpoint)
        rows = [
            (row[:-n].tolist(), row[-n:].tolist())
            for row, n in zip(data["tokens"], data["response_lengths"], strict=True)
        ]
        answers = [answer(tokenizers["own"], prompt) for prompt, _ in rows]
        right = [prompt + own for (prompt, _), own in zip(rows, answers, strict=True)]
        logprobs = groups["actor"].logprobs({"tokens": right, "response_lengths": list(map(len, answers))})
        values = [
            float(scores[t:].sum().exp()) if response[:t] == own[:t] else 0.0
            for (_, response), own, scores in zip(rows, answers, logprobs, strict=True)
            for t in range(len(response))
        ]
        returns = torch.cat([torch.as_tensor(row) for row in data["returns"]])
        return data, metrics | {CURVES[2]: explained_variance(torch.tensor(values), returns)}

    return freeze


def sums_options(directory: Path) -> list[str]:
    """Write short sums such as "So 42 + 3 ->" and long ones such as "So 17 + 28 + 19 ->", in turn. Each has two digits."""
    from huggingface_hub import snapshot_download

    draw = random.Random(1)
    short = draw.sample([(a, b) for a in range(10, 90) for b in range(1, 5)], 192)
    long = draw.sample([(a, b, c) for a in range(11, 34) for b in range(11, 34) for c in range(11, 34)], 192)
    sums = [terms for pair in zip(short, long, strict=True) for terms in pair]
    rows = [{"input": f"So {' + '.join(map(str, terms))} ->", "label": str(sum(terms))} for terms in sums]
    directory.mkdir(parents=True)
    (file := directory / "sums.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    patterns = dict(allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    model = snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", **patterns)
    return ["--hf-checkpoint", model, "--prompt-data", f"{file}@[64:]", "--eval-prompt-data", f"{file}@[:64]"]


def learning(directory: Path, kind: str, seed: str, *more: str) -> dict[str, Any]:
    """Run one job. Return its held-out rewards, and for PPO each rollout's reward and explained variances."""
    from benchmarks.trainer import local_job
    from trainer_hooks.trainer import loop

    options = [*OPTIONS[kind].split(), "--seed", seed, "--rollout-seed", seed, "--output-dir", str(directory), *more]
    options += sums_options(directory) if kind == "sums" else []
    answer = {"ppo": reversal, "sums": total}.get(kind)
    with mock.patch.object(loop, "freeze", with_true_values(answer) if answer else loop.freeze):
        local_job.run(options)
    first, *rows, last = rows_of(directory)
    found = {"before": first["eval/reward"], "after": last["eval/reward"]}
    return found | {name: [row.get(name) and round(row[name], 3) for row in rows] for name in CURVES if answer}


def rows_of(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (directory / "metrics.jsonl").read_text().splitlines()]


def timed(directory: Path, name: str) -> dict[str, Any]:
    """Run the main job, and add up the CPU time of its processes, which Ray does not pass on to their parent."""
    options = ["--output-dir", str(directory), "--heartbeat-misses", "60", *RELEASED.split() * (name != "defaults")]
    job = subprocess.Popen([sys.executable, "-m", "trainer_hooks.trainer", *options])
    ticks = {job.pid: 0}
    while job.poll() is None:
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                fields = (path / "stat").read_text().rpartition(")")[2].split()
                if int(path.name) in ticks or int(fields[1]) in ticks:  # The process or its parent.
                    ticks[int(path.name)] = int(fields[11]) + int(fields[12])
        time.sleep(0.5)
    if job.returncode:
        raise subprocess.CalledProcessError(job.returncode, job.args)
    first, *_, last = rows_of(directory)
    seconds = sum(ticks.values()) / os.sysconf("SC_CLK_TCK")
    return {"cpu_s": seconds, "before": first["eval/reward"], "after": last["eval/reward"]}


def summarize(runs: dict[str, Any]) -> dict[str, float]:
    """Return the figures for which the runs are there."""
    figures = {}
    for kind in OPTIONS:
        if own := [run for name, run in runs.items() if name.startswith(f"{kind}/")]:
            after = [run["after"] for run in own]
            found = {"lowest": min(after), "mean": fmean(after), "mean_start": fmean(run["before"] for run in own)}
            for name in CURVES[1:] if CURVES[1] in own[0] else ():
                last = (run[name][-min(10, len(run[name]) // 2) :] for run in own)
                found[name.removeprefix("rollout/")] = fmean(fmean(x for x in part if x is not None) for part in last)
            figures |= {f"{kind}_{name}".removeprefix("grpo_"): value for name, value in found.items()}
    if {"time/defaults", "time/5eb94af"} <= runs.keys():
        figures["time_ratio"] = runs["time/defaults"]["cpu_s"] / runs["time/5eb94af"]["cpu_s"]
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS, metavar="RUN", help="default: all")
    parser.add_argument("--output", type=Path, default=RESULTS / "learning-cpu.json", help="JSON file of results")
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="learning-"))
    print(f"The logs are in {directory}", flush=True)
    runs = json.loads(args.output.read_text())["runs"] if args.output.exists() else {}
    for name in (name for name in args.runs if name not in runs):
        kind, which = name.split("/")
        found = timed(directory / name, which) if kind == "time" else learning(directory / name, kind, which)
        runs[name] = found | {"commit": commit()}
        args.output.write_text(json.dumps(summarize(runs) | {"machine": machine(), "runs": runs}, indent=1) + "\n")
    print(json.dumps(summarize(runs)))


if __name__ == "__main__":
    main()
