"""Teach SmolLM2-135M-Instruct addition on two CPU cores.

    uv run --with reasoning-gym python docs/recipes/sums.py [OPTION ...]

The script downloads the model from the Hugging Face Hub, writes problems to runs/sums and starts the built-in trainer.
Any options are passed to the trainer and override the recipe's.
"""

from __future__ import annotations

import json
import os
import random
import re
import shlex
import sys
import warnings
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OUTPUT = Path("runs/sums")
HELD_OUT = 256
LEARNS = """
--rollout-backend megatron --colocate --num-trainer-cells 2
--apply-chat-template --label-key label --custom-rm-path sums.right
--num-rollout 10 --rollout-batch-size 8 --n-samples-per-prompt 8 --rollout-max-response-len 12
--rollout-max-context-len 96 --micro-batch-size 16 --lr 2e-5 --lr-decay-style linear
"""


def right(args: Any, sample: Any) -> bool:
    """Reward a response whose last number is the correct sum."""
    return re.findall(r"\d+", sample.response)[-1:] == [sample.label]


def write_sums() -> dict[str, Path]:
    """Write sums of two numbers below 100, with 256 held out, and return the files by trainer option."""
    warnings.simplefilter("ignore", SyntaxWarning)  # Raised by a dependency of reasoning-gym.
    import reasoning_gym

    tasks = reasoning_gym.create_dataset("chain_sum", min_terms=2, max_terms=2, max_digits=2, size=4000, seed=1)
    sums = [(task["question"], task["answer"]) for task in tasks if " - " not in task["question"]]
    held_out = random.Random(1).sample(sorted(set(sums)), HELD_OUT)
    return write(OUTPUT, held_out, [one for one in sums if one not in held_out])


def write(output: Path, held_out: list[tuple[str, str]], trained: list[tuple[str, str]]) -> dict[str, Path]:
    """Write two lists of (prompt, answer) to `output`, and return the files by trainer option."""
    output.mkdir(parents=True, exist_ok=True)
    files = {"--eval-prompt-data": output / "held_out.jsonl", "--prompt-data": output / "sums.jsonl"}
    for path, part in zip(files.values(), (held_out, trained), strict=True):
        path.write_text("".join(json.dumps({"input": sum_, "label": answer}) + "\n" for sum_, answer in part))
    return files


def main() -> None:
    train(OUTPUT, LEARNS, write_sums())


def train(output: Path, recipe: str, files: dict[str, Path]) -> None:
    """Download the model, and replace this process with the trainer."""
    from huggingface_hub import snapshot_download

    model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    options = ["--hf-checkpoint", model, "--output-dir", str(output), *recipe.split()]
    for option, path in files.items():
        options += [option, str(path)]
    command = [sys.executable, "-m", "trainer_hooks.trainer", *options, *sys.argv[1:]]
    print(shlex.join(["python", *command[1:]]), flush=True)
    # The trainer imports `sums.right` from here.
    paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    os.execv(sys.executable, command)


if __name__ == "__main__":
    main()
