"""Whole steps of unmodified slime with SGLang and with our servers. Run it with the Python of slime's image, on idle GPUs.

    python3 -m benchmarks.image.bench_steps --rollout-python /opt/rollout/bin/python
    python3 -m benchmarks.image.bench_steps --rollout-python PYTHON --hf-checkpoint DIR --gpus 8 -- [options of slime]
    python -m benchmarks.image.bench_steps --quick    # on a CPU in slime's test environment, with a tiny random model

By default, --model is embedded in Qwen3-4B's shapes (`inflated_model.py`), so that it writes real text at that model's cost.
This needs about 130 GB on one GPU; with less, add GPUs or `-- --offload-train --sglang-mem-fraction-static 0.7`. A step has
32 step-by-step questions with 8 answers each, which end by themselves or are cut at 2,048 tokens. The run is colocated,
keeps the trainer on the GPU, and has no cells and no reference model. Options after `--` replace ours in all runs, such as
your --prompt-data, or the MODEL_ARGS and --load of a model that is not a Llama, Qwen2 or Qwen3.

| Engine | Servers | Figures, as ratios over `sglang` |
| --- | --- | --- |
| `sglang` | slime alone, with CUDA graphs for 256 requests | |
| `ours` | Our defaults, with n-gram drafts | `rollout_ratio`, `step_ratio` |
| `plain` | With --no-rollout-drafts | `plain_rollout_ratio`, `plain_step_ratio` |
| `exact` | With --true-on-policy | `exact_rollout_ratio`, `exact_step_ratio` |

Speeds are generated tokens per second of slime's own `rollout_time` and `step_time`. The first step compiles kernels, and is
left out. Each engine runs once, so a few percent are noise. `logprob_diff` is the mean difference between the rollout's and
the trainer's logprobs. A rollout ends with its longest samples, so `longest_tokens_per_step` says what speculative decoding
gains for the longest twentieth. Samples that reach the limit often repeat themselves, which favors drafts.

--output is written after each engine, and keeps the other engines' runs with the same machine and settings. The last line is
that JSON object. The exit status is 1 if a run fails.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "plugins"))  # The jobs run this checkout too, which need not be installed.

from benchmarks.drafts.bench_real_text import _MODEL, _write_models, question
from benchmarks.drafts.inflated_model import read_config
from benchmarks.image.jobs import Image, Job, Run, Unusable
from benchmarks.image.options import FAMILIES, grpo_options, model_options, write_prompts
from benchmarks.image.rehearsal import Rehearsal
from benchmarks.result_file import commit, machine, write_json

Figures = dict[str, Any]

_OURS = "--rollout-backend megatron"
_ENGINES = {
    "sglang": "--sglang-cuda-graph-max-bs-decode 256",
    "ours": _OURS,
    "plain": f"{_OURS} --no-rollout-drafts",
    "exact": f"{_OURS} --true-on-policy",
}
_COMMON = """--colocate --no-offload-train --sglang-mem-fraction-static 0.3 --apply-chat-template
    --custom-rollout-log-function-path benchmarks.image.sample_log.log_samples"""
_SIZES = {"groups": 32, "answers": 8, "longest": 2048}
_QUICK_SIZES = {"groups": 1, "answers": 2, "longest": 8}
#: By the name of each step's figure, the kind of line in which the run logs it, and its key there.
_LOGGED = {
    "tokens": ("samples", "tokens"),
    "rollout_s": ("perf", "perf/rollout_time"),
    "step_s": ("perf", "perf/step_time"),
    "train_s": ("perf", "perf/train_time"),
    "update_s": ("perf", "perf/update_weights_time"),
    "logprob_diff": ("step", "train/train_rollout_logprob_abs_diff"),
    "tokens_per_step": ("samples", "tokens_per_step"),
    "longest_tokens_per_step": ("samples", "longest_tokens_per_step"),
}


def read_steps(run: Run) -> list[Figures]:
    """Return the figures of each step of a run."""
    steps: dict[int, Figures] = defaultdict(dict)
    for name, (kind, key) in _LOGGED.items():
        for step, logged in run.logged(kind):
            if key in logged:
                steps[step][name] = float(f"{logged[key]:.6g}")
    return [steps[step] for step in sorted(steps)]


def summary(steps: list[Figures]) -> Figures:
    """Return the figures of a run from those of its steps, without the first."""
    counted = steps[1:]
    tokens = sum(step["tokens"] for step in counted)
    figures = {
        "steps": len(counted),
        "rollout_tokens_per_s": round(tokens / sum(step["rollout_s"] for step in counted), 1),
        "step_tokens_per_s": round(tokens / sum(step["step_s"] for step in counted), 1),
    }
    for name in ("logprob_diff", "tokens_per_step", "longest_tokens_per_step"):
        if name in counted[0]:
            figures[name] = float(f"{mean(step[name] for step in counted):.4g}")
    return figures | {"each_step": steps}


def headline(runs: dict[str, Figures]) -> Figures:
    """Return the top-level figures. Those of `ours` have no prefix."""
    figures = {}
    for engine in filter(runs.__contains__, ("ours", "plain", "exact", "sglang")):
        run, prefix = runs[engine], "" if engine == "ours" else f"{engine}_"
        if engine != "sglang" and "sglang" in runs:
            for part in ("rollout", "step"):
                speed = f"{part}_tokens_per_s"
                figures[f"{prefix}{part}_ratio"] = round(run[speed] / runs["sglang"][speed], 2)
        for name in ("logprob_diff", "longest_tokens_per_step"):
            if name in run:
                figures[f"{prefix}{name}"] = run[name]
    return figures


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rollout-python", default=os.environ.get("ROLLOUT_PYTHON"), help="default: $ROLLOUT_PYTHON")
    models = parser.add_mutually_exclusive_group()
    models.add_argument("--model", help=f"the small Llama to embed, as a Hub name or a folder (default: {_MODEL})")
    models.add_argument("--hf-checkpoint", type=Path, help="the folder of a model to train as it is")
    add("--engines", nargs="+", choices=_ENGINES, default=list(_ENGINES))
    add("--gpus", type=int, default=1)
    add("--steps", type=int, help="how many to count after the first (default: 3)")
    add("--timeout", type=float, default=1800, help="the seconds after which a run fails (default: 1800)")
    add("--output", type=Path, help="default: runs/steps/steps.json; the logs go beside it")
    add("--quick", action="store_true")
    add("more", nargs="*", metavar="-- OPTION", help="further options of slime")
    if parser.parse_args().quick:
        parser.set_defaults(steps=1, output=ROOT / "runs/steps-quick/steps.json")
    else:
        parser.set_defaults(steps=3, output=ROOT / "runs/steps/steps.json", model=_MODEL)
    args = parser.parse_args()
    if min(args.gpus, args.steps) < 1:
        parser.error(f"--gpus and --steps must be at least 1, got {args.gpus} and {args.steps}")
    args.shape = "qwen3-4b"
    return args


def _find_image(args: argparse.Namespace) -> Image:
    image = Rehearsal(args.timeout) if args.quick else Image(args.rollout_python, args.timeout)
    if image.framework != "slime":
        raise Unusable(f"this benchmark runs slime, but {sys.executable} has {image.framework}")
    if 0 < image.gpus < args.gpus:
        raise Unusable(f"--gpus {args.gpus} exceeds the {image.gpus} of this machine")
    return image


def _common_options(args: argparse.Namespace, directory: Path) -> list[str]:
    """Write the model and the prompts, and return the options of all engines. Raises ValueError or OSError."""
    model = args.hf_checkpoint.resolve() if args.hf_checkpoint else _write_models(args, directory)[1]
    config, rng = read_config(model), random.Random(11)
    is_known = config["model_type"] in FAMILIES
    if not is_known and "--num-layers" not in args.more:
        raise ValueError(f"the model is a {config['model_type']}; pass the MODEL_ARGS of its script after --")
    questions = (question(rng)[: 8 if args.quick else None] for _ in range(2000))
    prompts = write_prompts(directory / "prompts.jsonl", questions)
    options = grpo_options(model, prompts, rollouts=args.steps + 1, **_QUICK_SIZES if args.quick else _SIZES)
    options += model_options(config) if is_known else []
    return [*options, "--load", str(model), "--actor-num-gpus-per-node", str(args.gpus), *_COMMON.split()]


def _earlier_runs(path: Path, about: Figures) -> dict[str, Figures]:
    kept = json.loads(path.read_text()) if path.exists() else about
    if differing := [name for name in about if kept.get(name) != about[name]]:
        raise Unusable(f"{path} has runs that differ in {', '.join(differing)}; choose another --output")
    return kept.get("runs", {})


def _describe(args: argparse.Namespace, image: Image) -> Figures:
    """Return what all runs of one file share. Further options may name private paths, so only their hash is stored."""
    embedded = f"{Path(args.model or 'a random model').name} in {'larger' if args.quick else args.shape} shapes"
    return {
        "model": args.hf_checkpoint.resolve().name if args.hf_checkpoint else embedded,
        "gpus": args.gpus,
        "further_options": hashlib.sha256(str(args.more).encode()).hexdigest()[:8] if args.more else "",
        "machine": machine(),
        "versions": image.versions(),
    }


def main() -> int:
    args = _parse()
    output, failures = args.output.resolve(), []
    with tempfile.TemporaryDirectory(prefix="bench-steps-") as directory:
        try:
            image = _find_image(args)
            about = _describe(args, image)
            runs = _earlier_runs(output, about)
            common = _common_options(args, Path(directory))
        except (Unusable, ValueError, OSError) as error:
            raise SystemExit(f"error: {error}") from None
        for engine in args.engines:
            options = [*common, *_ENGINES[engine].split(), *args.more]
            run = image.run(Job(output.parent / f"{output.stem}-logs" / engine, args.gpus, options, engine != "sglang"))
            if run.failure:
                failures.append(engine)
                print(f"error: {run.failure}\nIts logs are in {run.directory}.", file=sys.stderr)
                continue
            runs[engine] = summary(read_steps(run)) | {"commit": commit()}
            write_json(output, headline(runs) | about | {"runs": runs})
            print(engine, {name: value for name, value in runs[engine].items() if name != "each_step"}, flush=True)
    print(json.dumps(headline(runs) | about | {"runs": runs}))
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
