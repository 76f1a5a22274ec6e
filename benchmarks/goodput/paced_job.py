"""The workload of `bench_goodput.py`: slime's `train.py` on a tiny model, with a delay per token.

As a program, it runs in slime's environment: paced_job.py TRAIN_SCRIPT --output-dir DIR [options]
"""

from __future__ import annotations

import json
import os
import random
import string
import sys
import time
from pathlib import Path
from typing import Any

CELLS, SERVERS, SAMPLES = 3, 2, 96
#: The response lengths repeat in this order. A prompt has 6 tokens on average.
LENGTHS = (24, 10, 18, 14, 22, 8, 20, 12)
#: The dataset has this many prompts of each length, which lasts for an hour.
_PROMPT_ROUNDS = 600
_GENERATED = SAMPLES * sum(LENGTHS) / len(LENGTHS)
#: Seconds per token in one server and in one cell, for 14 s of generation and 6 s of training per rollout.
GENERATE_TOKEN_S, TRAIN_TOKEN_S = 14.0 * SERVERS / _GENERATED, 6.0 * CELLS / (_GENERATED + 6 * SAMPLES)


def generate_rollout(args: Any, rollout_id: int, data_source: Any, evaluation: bool = False) -> Any:
    """Record that all earlier rollouts are trained and served, then generate as usual."""
    from slime.rollout import sglang_rollout

    with Path(args.output_dir, "progress").open("a") as file:
        print(rollout_id, began := time.time(), file=file)
    output = sglang_rollout.generate_rollout(args, rollout_id, data_source, evaluation=evaluation)
    with Path(args.output_dir, "generating").open("a") as file:
        print(began, time.time(), file=file)
    versions = {version for group in output.samples for sample in group for version in sample.weight_versions}
    if len(versions) != 1:
        raise RuntimeError(f"rollout {rollout_id} was generated with the weight versions {versions}")
    return output


async def generate(args: Any, sample: Any, sampling_params: dict[str, Any]) -> Any:
    """Generate a response of a fixed length, so that all rollouts are equal work."""
    from slime.rollout import sglang_rollout

    fixed = {"max_new_tokens": LENGTHS[sample.index % len(LENGTHS)], "ignore_eos": True}
    sample = await sglang_rollout.generate(args, sample, sampling_params | fixed)
    if sample.response_length != fixed["max_new_tokens"]:
        raise RuntimeError(f"sample {sample.index} has {sample.response_length} of {fixed['max_new_tokens']} tokens")
    return sample


def announce_trainer(args: Any) -> None:
    """Tell the benchmark which process to kill."""
    number = args.trainer_cell.index if (args.num_trainer_cells or 1) > 1 else args.rank
    Path(args.output_dir, f"trainer-{number}.pid").write_text(str(os.getpid()))


def pace_training(args: Any, rollout_id: int, step_id: int, model: Any, *_: Any) -> None:
    """Make the micro-batches of a step take a fixed time per token, including their real computation."""

    def delay(module: Any, inputs: Any, named: dict[str, Any], output: Any) -> None:
        if module.training:
            module.due += named["input_ids"].numel() * TRAIN_TOKEN_S
            time.sleep(max(0.0, module.due - time.monotonic()))

    if not hasattr(model[0], "due"):
        model[0].register_forward_hook(delay, with_kwargs=True)
    model[0].due = time.monotonic()


def write_prompts(path: Path, lengths: list[int]) -> None:
    """Write random prompts whose lengths repeat in this order.

    The prompts themselves must not repeat. The router would remember the survivor of a kill for all of them, and give it
    a fifth more requests than the replacement for the rest of the run.
    """
    rng = random.Random(0)
    prompts = ["".join(rng.choices(string.ascii_lowercase, k=length)) for length in lengths * _PROMPT_ROUNDS]
    path.write_text("".join(json.dumps({"prompt": prompt, "answer": ""}) + "\n" for prompt in prompts))


def main(script: str, *given: str) -> None:
    from tests.chaos.testbed import job, on_ray, train_host

    _, output, *rest = given
    directory, before_script = Path(output, "job"), []
    if "--as-run-dir" in rest:
        before_script, given = ["--run-dir", output], tuple(word for word in rest if word != "--as-run-dir")
    if not directory.exists():
        job.make_job(directory, rollouts=0)
    gpus = CELLS if "--colocate" in given else CELLS + SERVERS
    live = train_host.live_options(directory, SERVERS)
    write_prompts(directory / "prompts.jsonl", [len(word) for word in train_host.WORDS])
    ours = f"""--rollout-backend megatron --num-gpus-per-node {gpus} --num-rollout 10000
        --rollout-batch-size {SAMPLES // job.ANSWERS} --global-batch-size {SAMPLES} --rollout-max-requests {SAMPLES}
        --rollout-kv-cache-gb 0.05 --update-weight-buffer-size 536870912
        --use-dynamic-batch-size --max-tokens-per-gpu 96 --data-pad-size-multiplier 1
        --router-balance-abs-threshold 0
        --rollout-function-path paced_job.generate_rollout --custom-generate-function-path paced_job.generate
        --custom-megatron-init-path paced_job.announce_trainer
        --custom-megatron-before-train-step-hook-path paced_job.pace_training"""
    options = job.options(directory, *live, *ours.split(), *given, gpus=CELLS, generates=True)
    on_ray.main(str(gpus), "trainer_hooks.slime", *before_script, script, *options)


if __name__ == "__main__":
    main(*sys.argv[1:])
