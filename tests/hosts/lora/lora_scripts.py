"""The options of Miles' own LoRA scripts and of the manual, for a tiny model."""

import functools
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import miles
from environment import HOSTS, ROOT

CHECKOUT = Path(next(iter(miles.__path__))).parent
SEPARATE = "run-qwen2.5-3B-megatron-lora-disaggregated.sh"
COLOCATED = "run-qwen2.5-0.5B-megatron-lora.sh"
#: These options are about the scripts' models, data, trackers or GPU kernels.
_LEFT_OUT = re.compile(
    r"--(add-qkv-bias|apply-chat-template|over-sampling.*|dynamic-sampling.*|.*eval.*|.*wandb.*|sglang.*|deterministic-mode)"
)


@functools.cache
def script_options(name):
    """Return the options that a script of `examples/lora` submits, each with its values. `scripts.sh` stubs its commands."""
    with tempfile.NamedTemporaryFile("r") as submitted:
        variables = dict(PATH="/nowhere", BASH_ENV=HOSTS / "support/scripts.sh", SUBMITTED=submitted.name)
        variables |= dict(HOST_PYTHON=sys.executable, CHECKOUT=CHECKOUT)
        command = ["/bin/bash", CHECKOUT / "examples/lora" / name]
        subprocess.run(command, env=variables, capture_output=True, check=True, timeout=60)
        words = submitted.read().partition("\0train.py\0")[2].split("\0")
    options = re.findall(r"(--\S+)((?: (?!--)\S+)*)", " ".join(words))
    return {option: values.split() for option, values in options if not _LEFT_OUT.fullmatch(option)}


def with_script(name, words):
    """Add those of a script's options that `words` do not set."""
    added = [[option, *values] for option, values in script_options(name).items() if option not in words]
    return [*words, *sum(added, [])]


def manual_block(language):
    """Return the block of code in that language from the manual's section on LoRA."""
    section = (ROOT / "docs/reference/frameworks.md").read_text().partition("\n## LoRA")[2].partition("\n## ")[0]
    (block,) = re.findall(rf"(?s)```{language}\n(.*?)```", section)
    return block


def manual_options(directory, python):
    """Return the options that the manual adds to a script, with the paths of a test."""
    added = " ".join(re.findall(r"(?m)^\+ +(--\w.*?) \\$", manual_block("diff")))
    added = added.replace("/shared/runs/NAME/saved", f"{directory}/saved").replace("/opt/rollout/bin/python", python)
    return added.replace("/shared/runs/NAME", f"{directory}/run")
