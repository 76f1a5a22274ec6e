"""Keep the verdicts of `run_gpu.py`, from which docs/generate.py writes what has run on a GPU.

    python tests/release/gpu_verdicts.py runs/gpu/summary.json && python docs/generate.py

Each step keeps its latest verdict with its commit. A pass after a failure of the same commit is "passed on retry".
A `note` may be added to a verdict by hand.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from run_gpu import STEPS
from step_runner import ROOT, write_record

VERDICTS = ROOT / "benchmarks/results/gpu-verdicts.json"
_PASSES = ("passed", "partly skipped")
COVERS = {
    "sglang-4b": "Qwen3-4B beside SGLang",
    "sglang-4b-math": "Its long answers and long prompts",
    "engine": "Kernels, generation, CUDA graphs, sleep, FP8 weights, drafts, LoRA, images and structured output",
    "engine-alone": "The engine's tests that measure the whole device",
    "devices": "Each rank's use of its own GPU, and prompt logprobs",
    "doctor": "`doctor --gpu`",
    "drafts": "The speed of n-gram drafts",
    "newest-torch": "The NCCL backend of torch 2.15 and later",
    "node": "Several servers and trainer cells on one node",
    "sparse-attention": "Sparse attention",
    "true-on-policy": "`--true-on-policy` in the built-in trainer",
    "parallel-generation": "Generation with TP and PP",
    "attention-dp": "Attention DP",
    "attention-variants": "Sliding windows, sinks and the FP8 KV cache",
    "families": "gpt-oss, Gemma 4 and MiniMax-M2",
    "mamba-2": "The Mamba-2 kernels of Nemotron",
    "combined-features": "Combinations of families and features",
    "runs": "Whole runs of the built-in trainer, and weight updates",
    "training": "The built-in trainer's gradients with packing, TP, PP and CP",
    "failures": "Heals, failed weight updates and warm spares of servers",
    "async-save": "An asynchronous save in slime with `--optimizer-cpu-offload`, while training goes on",
    "lora-offloaded-resume": "The resume of a LoRA run in Miles with `--optimizer-cpu-offload`",
    "ppo": "PPO, and the all-reduce across cells with a killed, stopped or slow cell",
}


def read() -> dict[str, dict[str, Any]]:
    return json.loads(VERDICTS.read_text()) if VERDICTS.exists() else {}


def add(summary: Mapping[str, Mapping[str, Any]]) -> None:
    """Replace the verdicts of the steps that have run. Commands and results stay out, since they hold a machine's paths."""
    verdicts = read()
    for name, found in summary.items():
        if found["status"] in ("not run", "interrupted"):
            continue
        device = found["machine"]["device"]
        if device.startswith("CPU"):
            raise ValueError(f"{name} ran on {device}; give the summary.json of a run on a GPU")
        status, before = found["status"], verdicts.get(name, {})
        if status == "passed" and before.get("commit") == found["commit"] and before["status"] not in _PASSES:
            status = "passed on retry"
        verdicts[name] = {"status": status, "commit": found["commit"], "device": device}
    write_record(VERDICTS, verdicts)


def section() -> Iterator[str]:
    """Yield the lines of the manual's table, and the steps that have never run."""
    verdicts = read()
    yield "\n| Step | Covers | Verdict | Commit | GPUs | Note |\n| --- | --- | --- | --- | --- | --- |"
    for name, found in verdicts.items():
        verdict = found["status"].capitalize()
        if found["status"] not in _PASSES:
            verdict = f"**{verdict}**"
        covers = found.get("covers") or COVERS.get(name, "A benchmark")
        yield f"| `{name}` | {covers} | {verdict} | `{found['commit']}` | {found['device']} | {found.get('note', '')} |"
    never_run = ", ".join(f"`{step.name}`" for step in STEPS if step.name not in verdicts)
    yield f"\nThese steps have no verdict: {never_run or 'none'}."


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("summary", type=Path)
    try:
        add(json.loads(parser.parse_args().summary.read_text()))
    except (OSError, ValueError) as error:
        parser.error(str(error))
