"""Run `megatron-rollout compare` beside SGLang, on a model shape with random weights.

    python -m benchmarks.compare.run_compare SHAPE --sglang-python COMMAND [--report FILE] [OPTION_OF_COMPARE ...]
    python -m benchmarks.compare.run_compare tiny-cpu --quick      # two variants of our server, on a CPU

SGLang first generates the workload `agent` of bench_rollouts.py, which is saved as slime would save it. The last line is
JSON with the verdict and each engine's figures. The exit status is 1 if `compare` warns of other weights.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.quick import QUICK_FLAGS
from benchmarks.server.rollout_workloads import WORKLOADS, episodes
from trainer_hooks.compare import cli
from trainer_hooks.compare.client import Client
from trainer_hooks.compare.engines import Engine, by_name, engines_of
from trainer_hooks.compare.episode import Episode
from trainer_hooks.compare.servers import Servers

_WORK = WORKLOADS["agent"]


async def record(engine: Engine, played: Sequence[Episode]) -> list[dict[str, Any]]:
    """Start `engine`, and return its answers to the episodes as slime's samples."""

    async def generate(servers: Servers) -> dict[int, Episode]:
        async with Client(await servers.start(seed=0)) as client:
            return (await client.replay(played, {"temperature": 1.0, "ignore_eos": True}, keep=len(played))).answered

    with Servers(engine, verbose=True) as servers:
        answered = await asyncio.wait_for(servers.watch(generate(servers)), 300)
    samples = []
    for number, episode in sorted(answered.items()):
        prompt, end = episode.turns[0].start, episode.turns[-1].end
        logprobs = episode.logprobs[prompt:end]
        sample = {"group_index": number // _WORK.samples, "tokens": episode.tokens[:end].tolist()}
        sample |= {"response_length": end - prompt, "loss_mask": np.isfinite(logprobs).astype(int).tolist()}
        samples.append(sample | {"rollout_log_probs": np.nan_to_num(logprobs).tolist()})
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("shape")
    parser.add_argument("--report", type=Path)
    parser.add_argument("--quick", action="store_true")
    args, options = parser.parse_known_args()
    if args.quick:
        options += ["--no-sglang", "--variant", "megatron --no-rollout-drafts", "--repeats", "1"]
        options += QUICK_FLAGS.replace("--", "--sglang-").split()
    with tempfile.TemporaryDirectory(prefix="run-compare-") as directory:
        # Drawing the weights takes GPU memory, so it has a process of its own.
        subprocess.run([sys.executable, "-m", "benchmarks.shapes", args.shape, directory], check=True)
        model, report = Path(directory, args.shape), args.report or Path(directory, "compare.json")
        words = [f"{directory}/0.pt", "--hf-checkpoint", str(model), "--report", str(report), *options]
        given, rest = cli.parser().parse_known_args(words)
        vocab = json.loads((model / "config.json").read_text())["vocab_size"]
        played = episodes(_WORK, vocab=vocab, seed="compare", scale=0.02 if args.quick else 1.0)
        samples = asyncio.run(record(engines_of(given, by_name(rest), None)[0], played))
        torch.save({"rollout_id": 0, "samples": samples}, words[0])
        if status := cli.main(words):
            return status
        found = json.loads(report.read_text())
    names = ("tokens_per_s", "ratio", "ratio_interval", "cached_share", "logprob_diff", "own_logprob_diff")
    engines = {engine: {name: entry[name] for name in names} for engine, entry in found["engines"].items()}
    print(json.dumps({"verdict": found["verdict"], "warnings": found["warnings"], "engines": engines}))
    return int(any("logprobs" in warning for warning in found["warnings"]))


if __name__ == "__main__":
    sys.exit(main())
