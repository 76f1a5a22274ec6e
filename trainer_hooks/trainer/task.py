"""The built-in task, which a run learns when it is given no model or data: reversing a short string."""

from __future__ import annotations

import itertools
import json
import random
import tempfile
from pathlib import Path
from typing import Any

from megatron_rollout.runtime.directories import set_aside
from trainer_hooks.migrations.built_in import migrate_task_files
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

_LETTERS = "abcdefghijkl"
_LENGTH = 3
_HELD_OUT = 256
_WARM_UP = 512
# The warm-up reverses all strings that start with these letters. It shows each other string reversed once and copied
# _COPIES times. If it drew one answer per string, the model would memorize those and fail on new strings.
_BACKWARDS = "ab"
_COPIES = 2

#: Defaults that learn the task on two CPU cores within minutes. They were tuned for the seed with the slowest warm-up.
RECIPE: dict[str, Any] = dict(
    num_rollout=45,
    rollout_batch_size=32,
    n_samples_per_prompt=8,
    num_steps_per_rollout=2,
    rollout_max_response_len=6,
    micro_batch_size=64,
    lr=6e-4,
    lr_decay_style="linear",
    warmup_steps=400,
    warmup_batch_size=64,
    warmup_lr=3e-3,
    lr_warmup_iters=5,
    eps_clip_high=0.28,
    num_trainer_cells=2,
    rollout_max_requests=128,
)
#: Defaults for PPO. The critic learns best from one response to each of many prompts. It needs more steps and a higher
#: learning rate than the policy to keep up with it.
PPO_RECIPE = RECIPE | dict(
    rollout_batch_size=256,
    n_samples_per_prompt=1,
    num_rollout=50,
    rollout_temperature=0.6,
    num_steps_per_rollout=8,
    lr=6.5e-5,
    critic_lr=1e-3,
)


def make_task(directory: Path, *, seed: int, kind: str = "qwen3") -> dict[str, str]:
    """Write the task's model and data, and return `task_options`. If `directory` has other contents, it is moved aside.

    The prompt "fac>" has the answer "caf", which alone earns reward 1. The supervised warm-up teaches the format but
    leaves the answer ambiguous: most of its targets copy the string instead of reversing it. Any further gain on the
    held-out prompts therefore comes from the reward. The three sets of prompts are disjoint.
    """
    strings = ["".join(letters) for letters in itertools.product(_LETTERS, repeat=_LENGTH)]
    random.Random(seed).shuffle(strings)
    parts = {
        "eval_prompt_data": strings[:_HELD_OUT],
        "warmup_data": strings[_HELD_OUT : _HELD_OUT + _WARM_UP],
        "prompt_data": strings[_HELD_OUT + _WARM_UP :],
    }
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory.parent) as temporary:
        made = Path(temporary) / directory.name
        make_checkpoint(made / "checkpoint", characters=f"{_LETTERS}>", seed=seed, kind=kind)
        for name, part in parts.items():
            pairs = ((s, a) for s in part for a in (_warmup_answers(s) if name == "warmup_data" else [s[::-1]]))
            lines = [json.dumps({"input": f"{s}>", "label": a}) for s, a in pairs]
            (made / f"{name}.jsonl").write_text("\n".join(lines) + "\n")
        if _contents(directory) != _contents(made):
            set_aside(directory)
            made.rename(directory)
    return task_options(directory)


def task_files(directory: Path) -> dict[str, str]:
    """Return the paths that `make_task` writes, by the option that takes each."""
    files = {name: str(directory / f"{name}.jsonl") for name in ("prompt_data", "eval_prompt_data", "warmup_data")}
    return {"hf_checkpoint": str(directory / "checkpoint"), **files}


def task_options(directory: Path) -> dict[str, str]:
    """Return the options that select the task that is stored in `directory`."""
    keys = {"input_key": "input", "label_key": "label", "rm_type": "exact_match"}
    return task_files(directory) | migrate_task_files(directory) | keys


def _warmup_answers(string: str) -> list[str]:
    return [string[::-1], *[string[::-1] if string[0] in _BACKWARDS else string] * _COPIES]


def _contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
