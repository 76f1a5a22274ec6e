"""Measure the phases of the built-in trainer's loop on a model with random weights.

    python -m benchmarks.trainer.bench_job [--model 0.5b] [--num-rollout 6] [--paired] [--output DIR] [-- TRAINER OPTIONS]

The default is one colocated cell. --paired uses a trainer cell and a rollout cell; on one GPU they share it and refit
through the disk. The reward is the fraction of even token ids in the response, which any model can learn. DIR keeps the
run's files.

The last output line is JSON with `step_s`, each phase's `share`, the generation's `tokens_per_s`, and
`logprob_abs_diff` between training and rollout, all without the first two rollouts. `reward` is that of the first and
the last rollout.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from string import ascii_lowercase
from typing import Any

from benchmarks import ROOT

DEADLINE_S = 1500.0
PHASES = ("generate", "convert", "freeze", "train", "refit")
#: Prompts per rollout, samples per prompt; tokens of a prompt, a response, the context and a micro-batch; KV cache in GB.
_GPU, _CPU = (32, 8, 128, 256, 512, 16384, 16), (4, 4, 8, 16, 64, 1024, 0.25)
_LONG = (2, 8, 4096, 2048, 40960, 6400, 8)


def reward(args: argparse.Namespace, sample: Any) -> float:
    """Return the fraction of even token ids in the response."""
    response = sample.tokens[-sample.response_length :] if sample.response_length else []
    return sum(token % 2 == 0 for token in response) / max(1, len(response))


def job_options(model: str, directory: Path, *, gpu: bool, long: bool = False) -> list[str]:
    """Write a checkpoint of shape `model` and prompts to `directory`, and return the trainer's options."""
    from benchmarks.shapes import write_checkpoint

    prompts, samples, prompt, response, context, tokens, cache = _LONG if long else _GPU if gpu else _CPU
    rng, data = random.Random(0), directory / "prompts.jsonl"
    lines = [json.dumps({"input": "".join(rng.choices(ascii_lowercase, k=prompt))}) for _ in range(64 * prompts)]
    data.write_text("\n".join(lines) + "\n")
    return f"""--hf-checkpoint {write_checkpoint(model, directory)} --prompt-data {data}
        --custom-rm-path benchmarks.trainer.bench_job.reward
        --rollout-batch-size {prompts} --n-samples-per-prompt {samples} --rollout-max-response-len {response}
        --rollout-max-context-len {context} --use-dynamic-batch-size --max-tokens-per-gpu {tokens} --lr 1e-5
        --rollout-max-requests {prompts * samples} --rollout-kv-cache-gb {cache}""".split()


def figures(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Summarize the rows of metrics.jsonl, one per rollout."""
    warm = rows[2:] or rows
    total = sum(row["seconds/total"] for row in warm)
    return {
        "step_s": median(row["seconds/total"] for row in warm),
        "share": {p: round(sum(row.get(f"seconds/{p}", 0.0) for row in warm) / total, 4) for p in PHASES},
        "tokens_per_s": round(median(row["tokens_per_s"] for row in warm)),
        "logprob_abs_diff": fmean(row["train/train_rollout_logprob_abs_diff"] for row in warm),
        "reward": [rows[0]["rollout/reward"], rows[-1]["rollout/reward"]],
        "rollouts": len(rows),
    }


def main() -> int:
    from benchmarks.shapes import SHAPES
    from megatron_rollout.runtime.device import gpu_count, on_gpu
    from tests.chaos.trials import TrainerRun

    gpu = on_gpu()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="0.5b" if gpu else "tiny-cpu", choices=SHAPES)
    parser.add_argument("--num-rollout", type=int, default=8 if gpu else 4)
    parser.add_argument("--paired", action="store_true")
    parser.add_argument("--long", action="store_true", help="prompts of 4k and answers of 2k tokens, context 40,960")
    parser.add_argument("--output", type=Path)
    parser.add_argument("trainer", nargs="*", help="options of the trainer, after --")
    args = parser.parse_args()
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    with tempfile.TemporaryDirectory(prefix="bench-job-") as name:
        output = args.output or Path(name) / "run"
        options = ["--rollout-backend", "megatron", "--num-trainer-cells", "1"]
        if not args.paired:
            options += ["--colocate"]
        elif gpu_count() == 1:
            options += ["--num-gpus-per-actor", "0.5", "--refit-transport", "disk"]
            options += ["--update-weight-disk-dir", str(Path(name) / "weights")]
        options += [
            "--num-rollout",
            str(args.num_rollout),
            *job_options(args.model, Path(name), gpu=gpu, long=args.long),
        ]
        with TrainerRun(output, [*options, *args.trainer]) as run:
            run.finish(DEADLINE_S)
        rows = [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]
    from benchmarks.result_file import commit, machine

    found = figures([row for row in rows if "rollout/reward" in row])
    print(json.dumps({"model": args.model, **found, **machine(), "commit": commit()}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
