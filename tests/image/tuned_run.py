"""Run --tune-memory beside SGLang with a GPU's own figures of memory, and then make its trainer run out of memory.

    PYTHONPATH=.:plugins FRAMEWORK_PYTHON tests/image/tuned_run.py DIRECTORY

The exit status is 0 if the run restarts with both flags, trains with them, and goes on without them after the error.
"""

import json
import os
import sys
import threading
from pathlib import Path

import tiny_jobs
import torch

from benchmarks.image.jobs import Image, Job
from benchmarks.image.options import grpo_options, model_options, write_prompts
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU

_FAILING_ROLLOUT = 7
_OPTIONS = """--run-dir run --tune-memory --colocate --actor-num-gpus-per-node 1 --sglang-mem-fraction-static 0.5
    --sglang-cuda-graph-max-bs-decode 16 --make-vocab-size-divisible-by 64
    --custom-megatron-before-train-step-hook-path tuned_run.exhaust_memory"""


def exhaust_memory(args, rollout_id, step_id, model, *_):
    """Ask for more memory than any GPU has, if the trainer keeps its activations."""
    if rollout_id == _FAILING_ROLLOUT and model[0].config.recompute_num_layers == 0:
        torch.empty(1 << 42, dtype=torch.uint8, device="cuda")


def _stop_after_the_fallback(image, log):
    while not image.stopped.wait(1.0):
        if log.exists() and any(event.get("rollout_id") == _FAILING_ROLLOUT + 2 for event in read_events(log)):
            image.stopped.set()


def main(directory):
    image, model, log = Image(sys.executable, 900), directory / "model", directory / "job/run/events.jsonl"
    tiny_jobs.write_model(model, 256, moe=False)
    (no_checkpoint := directory / "iter_0000000").mkdir(exist_ok=True)
    (no_checkpoint / "none").touch()
    prompts = write_prompts(directory / "prompts.jsonl", tiny_jobs.random_prompts(64, 64))
    # A tiny model gains little per rollout, so it takes many to repay a restart.
    options = grpo_options(model, prompts, rollouts=10**6, groups=4, answers=4, longest=64)
    options += [*model_options(json.loads((model / "config.json").read_text())), "--ref-load", str(no_checkpoint)]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
    threading.Thread(target=_stop_after_the_fallback, args=(image, log), daemon=True).start()
    image.run(Job(directory / "job", 1, [*options, *_OPTIONS.split()]))
    events = list(read_events(log))
    changes = [event for event in events if event.kind == "memory_tuning"]
    problems = audit(events, unfinished=True).problems
    print(json.dumps({"changes": [event["cause"] for event in changes], "problems": problems}))
    has_both = [event["flags"] for event in changes] == [[KEEP_ACTIVATIONS, STAY_ON_GPU], []]
    return int(not (has_both and "out of memory" in changes[-1]["cause"] and image.stopped.is_set() and not problems))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()))
