"""Whole steps of unmodified slime with SGLang and with our servers. Run it with the Python of slime's image, on idle GPUs.

    python3 -m benchmarks.image.bench_steps --rollout-python /opt/rollout/bin/python
    python3 -m benchmarks.image.bench_steps --hf-checkpoint DIR --prompt-data FILE -- [options of slime]
    python -m benchmarks.image.bench_steps --quick    # on a CPU in slime's test environment, with a tiny random model

The default workload, `stock`, is one GPU's part of run-qwen3-4B.sh in slime v0.4.0: for each GPU, 4 prompts with 8 answers
of up to 8,192 tokens, the script's reward, a reference pass, full recomputation and an offloaded trainer. It downloads that
script's model and prompts unless you give local ones. A prompt file has the keys `prompt` and `label`, and the reward is
0 for an answer without `</think>`. One GPU holds the whole optimizer, so Qwen3-4B needs an H200, and offloading takes
longer than on eight.

`--workload long` is the same script on slime's main branch, and also runs in v0.4.0. It has Qwen3-4B-Instruct-2507, score
centering with 128 top logprobs per token, and the optimizer on the CPU. If --gpus is a multiple of 4, it has the script's
TP 2, CP 2 and answers of up to 131,072 tokens. Otherwise, the limit is 32,768, which gives a GPU as many logits. The reward
is --rm-type math, because the script's own is 0 without `</think>`, and lean steps would omit every sample of a model that
does not write that tag.

`--workload short` embeds --model in Qwen3-4B's shapes (`inflated_model.py`), so that it writes real text at that model's
cost. A step has 32 step-by-step questions with 8 answers of up to 2,048 tokens. It keeps the trainer on the GPU, which
needs about 130 GB, and has no reference model and no equal rewards.

Options after `--` replace ours in all runs, such as the MODEL_ARGS and --load of a model that is not a Llama, Qwen2 or
Qwen3.

| Row | What runs | Its ratio of whole steps | Over |
| --- | --- | --- | --- |
| `sglang` | slime alone | | |
| `ours` | Our engine's defaults, with n-gram drafts | `step_ratio` | `sglang` |
| `lean-sglang` | SGLang with --run-dir | `lean_sglang_step_ratio` | `sglang` |
| `lean-draft` | `lean-sglang` with DSpark and --draft-model | `lean_draft_step_ratio` | `sglang` |
| `lean` | `ours` with --run-dir | `lean_step_ratio` | `sglang` |
| `lean-all` | `lean` with --tuning, which has the flags of --tune-memory | `lean_all_step_ratio` | `sglang` |
| `sglang-tuned` | slime alone, without the reference model and with --tuning | `sglang_tuned_step_ratio` | `sglang` |
| `ours-tuned` | `ours` with the same changes | `tuned_step_ratio` | `sglang-tuned` |
| `lean-tuned` | `lean` with the same changes | `lean_tuned_step_ratio` | `sglang-tuned` |
| `plain` | `ours` with --no-rollout-drafts | `plain_step_ratio` | `sglang` |
| `exact` | `ours` with --true-on-policy | `exact_step_ratio` | `sglang` |

--run-dir brings one cell, lean steps, low-memory logprobs and frozen garbage collection. The lean rows name the routing
that it would choose, because this benchmark has its own rollout function. That matters only with several --gpus. `lean-all`
starts with the flags for which --tune-memory would restart the run. No row's time includes a save, so the lean rows make no
recovery saves, and their last checkpoint has only the weights and is deleted. `lean-draft` runs only if --engines names it.
It needs a GPU and the SGLang of slime's main branch, because that of v0.4.0 lacks DSpark.

Each row also has a `rollout_ratio`. Speeds are generated tokens per second of slime's own `rollout_time` and `step_time`.
The first step compiles kernels, so it is left out, and in `stock` and `long` it is short. All rows get the same prompts. In
the lean rows, the last step is made a complete rollout, and their ratio weights that step by a tenth, also in the
baseline. Each row runs once, and samples its own answers, so with four prompts a step the ratios are noisy: compare the
steps in `each_step`, which also has each phase's seconds.

`zero_advantage_share` is the fraction of the trainer's tokens in groups with equal rewards. `logprob_diff` is the mean
difference between the rollout's and the trainer's logprobs. `tokens_per_step` counts a sample's tokens per decode step. A
rollout ends with its longest samples, so `longest_tokens_per_step` has that for the longest twentieth. Samples that reach
the limit often repeat themselves, which favors drafts.

--output is written after each row, and keeps the other rows with the same machine and settings. The last line is that
JSON object. The exit status is 1 if a run fails.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "plugins"))  # The jobs run this checkout too, which need not be installed.

from benchmarks.drafts.bench_real_text import _MODEL, _write_models, question
from benchmarks.drafts.inflated_model import read_config
from benchmarks.image.jobs import Image, Job, Run, Unusable
from benchmarks.image.options import (
    FAMILIES,
    OFFLOADED_OPTIMIZER,
    PARITY_REWARD,
    REFERENCE,
    SCORE_CENTERING,
    grpo_options,
    model_options,
    write_prompts,
)
from benchmarks.image.rehearsal import Rehearsal
from benchmarks.image.step_figures import TUNED, Figures, headline, read_steps, summary
from benchmarks.result_file import commit, machine, write_json
from megatron_rollout.model.hub import is_hub_name, local_checkpoint

#: The workloads that follow a script of slime, with that script's model.
_SCRIPT_MODELS = {"stock": "Qwen/Qwen3-4B", "long": "Qwen/Qwen3-4B-Instruct-2507"}
_SCRIPT_PROMPTS = "zhuzilin/dapo-math-17k"
_STOCK_DRAFT_MODEL = "deepseek-ai/dspark_qwen3_4b_block7"
_OURS = "--rollout-backend megatron"
_RUN_DIR = "--run-dir run --recovery-save-interval 0 --no-save-optim"  # The path is within the job's directory.
_WHOLE_GROUPS = "--router-cache-threshold 0.99 --router-balance-abs-threshold 8 --router-balance-rel-threshold 1.0"
_ALL = "lean-all"
_ENGINES = {
    "sglang": "",
    "ours": _OURS,
    "lean-sglang": f"{_RUN_DIR} --router-policy round_robin",
    "lean-draft": f"{_RUN_DIR} --router-policy round_robin --sglang-speculative-algorithm DSPARK",
    "lean": f"{_OURS} {_RUN_DIR} {_WHOLE_GROUPS}",
    _ALL: f"{_OURS} {_RUN_DIR} {_WHOLE_GROUPS}",
    "plain": f"{_OURS} --no-rollout-drafts",
    "exact": f"{_OURS} --true-on-policy",
}
_ROWS = [*_ENGINES, *(engine + TUNED for engine in ("sglang", "ours", "lean"))]
_DEFAULT_ROWS = {
    "stock": ["sglang", _ALL, "lean-sglang", "lean", "ours", "sglang-tuned", "lean-tuned"],
    "long": ["sglang", "lean-sglang", "lean"],
    "short": ["sglang", "ours", "plain", "exact"],
}
_COMMON = "--colocate --apply-chat-template --custom-rollout-log-function-path benchmarks.image.sample_log.log_samples"
_RESIDENT = "--no-offload-train --sglang-mem-fraction-static 0.3"
_SCRIPT = """--rollout-shuffle --sglang-mem-fraction-static 0.7
    --rollout-function-path benchmarks.image.sample_log.generate_rollout"""
_WORKLOADS = {
    "stock": _SCRIPT,
    "long": f"{_SCRIPT} {SCORE_CENTERING} {OFFLOADED_OPTIMIZER} --log-probs-chunk-size 1024",
    "short": _RESIDENT,
}
_FOUR_GPUS = (
    "--tensor-model-parallel-size 2 --sequence-parallel --context-parallel-size 2 --rollout-num-gpus-per-engine 2"
)
_TUNING = f"--recompute-method block --recompute-num-layers 0 {_RESIDENT}"


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rollout-python", default=os.environ.get("ROLLOUT_PYTHON"), help="default: $ROLLOUT_PYTHON")
    add("--workload", choices=_WORKLOADS, help="default: stock, or short with --model")
    models = parser.add_mutually_exclusive_group()
    models.add_argument("--hf-checkpoint", help=f"a Hub name or a folder (default: {_SCRIPT_MODELS})")
    models.add_argument("--model", help=f"the small Llama to embed, as a Hub name or a folder (short: {_MODEL})")
    add(
        "--prompt-data", help=f"a JSONL file, or a Hub data set OWNER/NAME with NAME.jsonl (default: {_SCRIPT_PROMPTS})"
    )
    add("--draft-model", help=f"a Hub name or a folder (default for {_SCRIPT_MODELS['stock']}: {_STOCK_DRAFT_MODEL})")
    add("--engines", nargs="+", choices=_ROWS, metavar="ROW", help=f"default: {_DEFAULT_ROWS}")
    add("--tuning", default=_TUNING, help=f"slime's options in the tuned rows (default: --tuning='{_TUNING}')")
    add("--gpus", type=int, default=1)
    add("--steps", type=int, help="how many to count after the first (default: 3)")
    add("--timeout", type=float, help="the seconds after which a run fails (default: 1800, or 7200 in long)")
    add("--output", type=Path, help="default: runs/steps/steps.json, long.json or short.json; the logs go beside it")
    add("--quick", action="store_true")
    add("more", nargs="*", metavar="-- OPTION", help="further options of slime")
    args = parser.parse_args(argv)
    args.workload = args.workload or ("short" if args.model else "stock")
    args.engines = args.engines or _DEFAULT_ROWS[args.workload]
    args.timeout = args.timeout or (7200 if args.workload == "long" else 1800)
    has_lean_row = any(row.startswith("lean") for row in args.engines)
    folder = ROOT / "runs" / ("steps-quick" if args.quick else "steps")
    args.output = args.output or folder / ("steps.json" if args.workload == "stock" else f"{args.workload}.json")
    if args.steps is None:
        args.steps = 2 if args.quick else 3
    if min(args.gpus, args.steps) < 1:
        parser.error(f"--gpus and --steps must be at least 1, got {args.gpus} and {args.steps}")
    if has_lean_row and args.steps < 2:
        parser.error("--steps 1: a lean row needs a lean and a complete step; use 2 or more")
    script_model = _SCRIPT_MODELS.get(args.workload)
    if script_model and not args.quick:
        args.prompt_data = args.prompt_data or _SCRIPT_PROMPTS
    if not (args.quick or args.model or args.hf_checkpoint):
        args.hf_checkpoint, args.model = script_model, None if script_model else _MODEL
    if args.hf_checkpoint == _SCRIPT_MODELS["stock"]:
        args.draft_model = args.draft_model or _STOCK_DRAFT_MODEL
    if "lean-draft" in args.engines and args.quick:
        parser.error("--engines lean-draft: SGLang runs DSpark only on a GPU; leave out --quick")
    if "lean-draft" in args.engines and not args.draft_model:
        parser.error("--engines lean-draft: pass --draft-model with a DSpark model that was trained for this policy")
    args.shape = "qwen3-4b"
    return args


def _find_image(args: argparse.Namespace) -> Image:
    image = Rehearsal(args.timeout) if args.quick else Image(args.rollout_python, args.timeout)
    if image.framework != "slime":
        raise Unusable(f"this benchmark runs slime, but {sys.executable} has {image.framework}")
    if 0 < image.gpus < args.gpus:
        raise Unusable(f"--gpus {args.gpus} exceeds the {image.gpus} of this machine")
    return image


def _prompt_file(args: argparse.Namespace, directory: Path) -> Path:
    """Return the file of --prompt-data, which may be downloaded, or else write questions. Raises OSError."""
    if not args.prompt_data:
        rng = random.Random(11)
        questions = (question(rng)[: 8 if args.quick else None] for _ in range(2000))
        return write_prompts(directory / "prompts.jsonl", questions)
    if Path(args.prompt_data).is_file():
        return Path(args.prompt_data).absolute()  # The target of a link may lack the suffix that slime needs.
    remedy = "pass a local JSONL file with the keys prompt and label"
    if not is_hub_name(args.prompt_data) or args.prompt_data.endswith((".jsonl", ".parquet")):
        raise OSError(f"--prompt-data {args.prompt_data}: no such file; {remedy}")
    from huggingface_hub import hf_hub_download

    try:
        return Path(hf_hub_download(args.prompt_data, f"{Path(args.prompt_data).name}.jsonl", repo_type="dataset"))
    except Exception as error:  # The Hub's client raises the errors of several libraries.
        raise OSError(
            f"--prompt-data {args.prompt_data}: the download failed ({type(error).__name__}); {remedy}"
        ) from error


def common_options(args: argparse.Namespace, directory: Path) -> list[str]:
    """Fetch or write the model and the prompts, and return the options of all rows. Raises ValueError or OSError."""
    prompts = _prompt_file(args, directory)
    if "lean-draft" in args.engines:  # The jobs cannot download it.
        args.draft_folder = Path(local_checkpoint(args.draft_model)).resolve()
    if args.hf_checkpoint:
        model = Path(local_checkpoint(args.hf_checkpoint)).resolve()
    else:
        model = _write_models(args, directory)[1]
    config = read_config(model)
    is_known = config["model_type"] in FAMILIES
    if not is_known and "--num-layers" not in args.more:
        raise ValueError(f"the model is a {config['model_type']}; pass the MODEL_ARGS of its script after --")
    has_script_layout = args.workload == "long" and args.gpus % 4 == 0
    if args.quick:  # The tiny model solves nothing.
        groups, answers, longest, reward = 2, 2, 8, "--custom-rm-path benchmarks.image.options.half_equal_reward"
    elif args.workload == "stock":
        groups, answers, longest, reward = 4 * args.gpus, 8, 8192, "--rm-type deepscaler"
    elif args.workload == "long":
        groups, answers, longest, reward = 4 * args.gpus, 8, 131072 if has_script_layout else 32768, "--rm-type math"
    else:
        groups, answers, longest, reward = 32, 8, 2048, PARITY_REWARD
    sizes = dict(rollouts=args.steps + 1, groups=groups, answers=answers, longest=longest)
    options = grpo_options(model, prompts, **sizes, reward=reward) + (model_options(config) if is_known else [])
    options += ["--load", str(model), "--ref-load", str(model), "--actor-num-gpus-per-node", str(args.gpus)]
    options += f"{_COMMON} {_WORKLOADS[args.workload]} {_FOUR_GPUS * has_script_layout}".split()
    if args.quick and args.workload == "long":  # The tiny model has fewer than 128 tokens.
        options += ["--score-centering-top-k", "8"]
    return options


def job_of(row: str, args: argparse.Namespace, common: list[str]) -> Job:
    """Return the job of one row."""
    engine, output = row.removesuffix(TUNED), args.output.resolve()
    options = _ENGINES[engine]
    if _OURS not in options and args.workload == "short":
        options += " --sglang-cuda-graph-max-bs-decode 256"
    if args.workload in _SCRIPT_MODELS and not row.endswith(TUNED):
        options += f" {REFERENCE}"
    if row.endswith(TUNED) or row == _ALL:
        options += f" {args.tuning}"
    directory = output.parent / f"{output.stem}-logs" / row
    variables = {"BENCH_COMPLETE_EVERY": str(args.steps)}  # site/sitecustomize.py reads it.
    if engine == "lean-draft":
        common = [*common, "--sglang-speculative-draft-model-path", str(args.draft_folder)]
        variables["SGLANG_ALLOW_OVERWRITE_LONGER_CONTEXT_LEN"] = "1"  # The policy's context may exceed the drafter's.
    return Job(directory, args.gpus, [*common, *options.split(), *args.more], engine != "sglang", variables)


def _lean_failure(run: Run, steps: int) -> str:
    """Return why a lean row's steps are not those that its ratio assumes, or ""."""
    said = [line for line in run.text("driver.log").splitlines() if line.lstrip().startswith("Lean steps:")]
    if said and f" in {steps - 1} of {steps} rollouts" in said[0]:
        return ""
    return f"{run.directory.name} should have {steps - 1} lean steps and a complete one, but the launcher said {said}"


def _earlier_runs(path: Path, about: Figures) -> dict[str, Figures]:
    kept = json.loads(path.read_text()) if path.exists() else about
    if differing := [name for name in about if kept.get(name) != about[name]]:
        raise Unusable(f"{path} has runs that differ in {', '.join(differing)}; choose another --output")
    return kept.get("runs", {})


def _describe(args: argparse.Namespace, image: Image) -> Figures:
    """Return what all runs of one file share. Further options may name private paths, so only their hash is stored."""
    embedded = f"{Path(args.model or 'a random model').name} in {'larger' if args.quick else args.shape} shapes"
    return {
        "workload": args.workload,
        "model": Path(args.hf_checkpoint).resolve().name if args.hf_checkpoint else embedded,
        "prompts": Path(args.prompt_data or "generated questions").name,
        "steps": args.steps,
        "gpus": args.gpus,
        "tuning": args.tuning,
        "further_options": hashlib.sha256(str(args.more).encode()).hexdigest()[:8] if args.more else "",
        "machine": machine(),
        "versions": image.versions(),
    }


def main() -> int:
    args = parse()
    output, failures = args.output.resolve(), []
    with tempfile.TemporaryDirectory(prefix="bench-steps-") as directory:
        try:
            image = _find_image(args)
            about = _describe(args, image)
            runs = _earlier_runs(output, about)
            common = common_options(args, Path(directory))
        except (Unusable, ValueError, OSError) as error:
            raise SystemExit(f"error: {error}") from None
        for row in args.engines:
            run = image.run(job_of(row, args, common))
            shutil.rmtree(run.directory / "run/checkpoints", ignore_errors=True)
            if failure := run.failure or (row.startswith("lean") and _lean_failure(run, args.steps)):
                failures.append(row)
                print(f"error: {failure}\nIts logs are in {run.directory}.", file=sys.stderr)
                continue
            runs[row] = summary(read_steps(run)) | {"commit": commit()}
            if row == "lean-draft":
                runs[row]["draft_model"] = Path(args.draft_model).name
            write_json(output, headline(runs) | about | {"runs": runs})
            print(row, {name: value for name, value in runs[row].items() if name != "each_step"}, flush=True)
    print(json.dumps(headline(runs) | about | {"runs": runs}))
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
