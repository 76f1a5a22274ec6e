"""Keep the verdicts of `run_gpu.py`, from which docs/generate.py writes what has run on a GPU.

    python tests/release/gpu_verdicts.py runs/gpu/summary.json && python docs/generate.py

Each step keeps its latest verdict with its commit. A pass after a failure of the same commit is "passed on retry".
A `note` that is added to a verdict by hand stays in the record. What users must know about a verdict goes into `LIMITS`.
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
#: The index of benchmarks names this once, above its table.
_USUAL_DEVICE = "1 x NVIDIA H200"
COVERS = {
    "sglang-4b": "Qwen3-4B beside SGLang",
    "sglang-4b-agents": "Qwen3-4B beside SGLang, with long prompts and agents",
    "sglang-4b-others": "Qwen3-4B beside SGLang, with top-p, stop strings and a full cache",
    "sglang-qwen3.5": "Qwen3.5-4B beside SGLang",
    "sglang-fp8": "FP8 weights beside SGLang",
    "sglang-4b-tp2": "The shapes of one rank of two beside SGLang",
    "speculation": "The speed of speculative decoding with MTP",
    "engine": "Kernels, generation, CUDA graphs, sleep, FP8 weights, speculative decoding, LoRA, images and grammars",
    "engine-alone": "The engine's tests that measure the whole device",
    "devices": "Each rank's use of its own GPU, and prompt logprobs",
    "doctor": "`doctor --gpu`",
    "draft-kernels": "The kernels of speculative decoding, and a server's check of them at its start",
    "newest-torch": "The NCCL backend of torch 2.15 and later",
    "node": "Several servers and trainer cells on one node",
    "sparse-attention": "Sparse attention",
    "true-on-policy": "`--true-on-policy` in the built-in trainer",
    "parallel-generation": "Generation with TP and PP",
    "attention-dp": "Attention DP",
    "attention-variants": "Sliding windows, sinks and the FP8 KV cache",
    "families": "gpt-oss, Gemma 4 and MiniMax-M2",
    "mamba-2": "The Mamba-2 kernels of Nemotron",
    "recurrent-rings": "The decoding kernels of recurrent layers",
    "exact-qwen3.5": "`--true-on-policy` for Qwen3.5 in the built-in trainer",
    "first-broadcast": "A weight update with a server that never joins NCCL",
    "real-text": "Speed and the samples' distribution on real text, beside SGLang",
    "stock-steps": "A stock step of slime with `--run-dir`, beside slime alone",
    "slime-image-stopped": "slime's image: the stop, last save and resume of a colocated run with `--run-dir`",
    "miles-image": "Miles' image: our cells with a kill, and stops and resumes with `--run-dir`, against Miles alone",
    "slime-memory-tuning": "slime's image: `--tune-memory` restarts with both flags, and drops them after a failure",
    "miles-memory-tuning": "Miles' image: the same with `--tune-memory`",
    "slime-image-score-centering": "slime's image: low-memory logprobs with score centering, against slime alone",
    "slime-image-draft-model": "slime's image: SGLang's separate draft model keeps its weights through two updates",
    "draft-steps": "A stock step of slime with `--run-dir` and a DSpark draft model, beside slime alone",
    "long-steps": "A step of slime with score centering and long answers, beside slime alone",
    "slime-image-recorded": "slime's image: a kill and a heal, lean steps and low-memory logprobs, against slime alone",
    "slime-image-live": "slime's image: whole runs with servers",
    "combined-features": "Combinations of families and features",
    "runs": "Whole runs of the built-in trainer, and weight updates",
    "training": "The built-in trainer's gradients with packing, TP, PP and CP",
    "failures": "Heals, failed weight updates and warm spares of servers",
    "async-save": "An asynchronous save in slime with `--optimizer-cpu-offload`, while training goes on",
    "lora-offloaded-resume": "The resume of a LoRA run in Miles with `--optimizer-cpu-offload`",
    "ppo": "Whether the built-in trainer's PPO learns",
    "ppo-layouts": "The built-in trainer's PPO with TP, PP and CP",
    "cross-cell-all-reduce": "The all-reduce across cells, with a killed, stopped or slow cell",
}
#: What a verdict means for users, by its step and commit, so that a later verdict replaces it.
LIMITS = {
    ("sglang-4b", "196b40a8"): "The limit of 32 new HTTP samples per step has not run.",
    ("engine", "348bd976"): "One test of the kernels did not finish, and has passed in a later run.",
    ("sparse-attention", "41f1f28b"): "FlashMLA is untested.",
    ("true-on-policy", "348bd976"): "Logprobs are equal to the bit, also with a TP 2 server.",
    ("runs", "348bd976"): "Three tests of updates did not finish, and have passed in a later run. The check of free "
    "memory passed only when it ran alone.",
    ("ppo", "41f1f28b"): "It did not finish in 270 s.",
    ("draft-kernels", "41f1f28b"): "The check of top-k and top-p has not run.",
    ("recurrent-rings", "50edc53b"): "The start check's comparison with torch has not run.",
    ("sglang-qwen3.5", "41f1f28b"): "Today's decoding kernel has not been compared.",
    ("first-broadcast", "41f1f28b"): "Whether an abandoned update frees its CPU core is untested.",
    ("drafts-qwen3.5-4b", "41f1f28b"): "It has no figures, and its failure was the benchmark's own.",
    ("real-text", "348bd976"): "Only the distribution has a valid result.",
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
    """Yield the lines of the table in the index of benchmarks, and those of the list of what has never run."""
    verdicts = read()
    yield "\n| What ran | Result | Commit | Note |\n| --- | --- | --- | --- |"
    for name, found in verdicts.items():
        verdict, covers = found["status"].capitalize(), COVERS.get(name) or found.get("covers")
        if found["status"] not in _PASSES:
            verdict, covers = f"**{verdict}**", covers or f"The benchmark `{name}`"
        if not covers:  # What this benchmark has found is in Performance.
            continue
        limit = LIMITS.get((name, found["commit"]), "")
        device = "" if found["device"] == _USUAL_DEVICE else f" on {found['device']}"
        yield f"| {covers} | {verdict}{device} | `{found['commit']}` | {limit} |"
    if never_run := [step.name for step in STEPS if step.name not in verdicts]:
        yield "\nThese have no result on a GPU:\n"
        yield from (f"- {COVERS[name]}" for name in never_run if name in COVERS)
        if others := sum(name not in COVERS for name in never_run):
            yield f"- {others} other steps, most of which measure speed"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("summary", type=Path)
    try:
        add(json.loads(parser.parse_args().summary.read_text()))
    except (OSError, ValueError) as error:
        parser.error(str(error))
