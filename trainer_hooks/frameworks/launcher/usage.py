"""The launcher's --version, and its --help with only the options that most runs need. Neither imports torch or Ray."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from megatron_rollout import __version__
from trainer_hooks.frameworks.launcher.command_line import split_at_script
from trainer_hooks.frameworks.options.args import RUN_DIR, add_launcher_arguments

HELP_ALL = "--help-all"
#: The command with which a launch script starts its job.
SUBMIT = "ray job submit"
_SHOWN = f"""{RUN_DIR} --from --dry-run --stop-by --num-trainer-cells --no-lean-steps --recovery-save-interval
    --rollout-backend --rollout-python --true-on-policy"""


def is_launch_script(path: str) -> bool:
    """Return whether a script submits the training script as a job. Its options are then its own."""
    return "execute_train" in Path(path).read_text()


def answer(framework: str, argv: Sequence[str]) -> bool:
    """If the command only asks for the version or for help, print that and return True."""
    scripts = filter(os.path.isfile, split_at_script(argv)[1][:1])
    asks_for_help = {"--help", "-h"} & set(argv) and not any(map(is_launch_script, scripts))
    if asks_for_help:
        print(short_help(framework), end="")
    elif list(argv) == ["--version"]:
        print(f"megatron-rollout {__version__}")
    else:
        return False
    return True


def short_help(framework: str) -> str:
    """Return the text of --help."""
    command = f"python -m trainer_hooks.{framework}"
    parser = argparse.ArgumentParser(
        prog=command,
        usage=f"{command} {RUN_DIR} DIR [your options] TRAIN_SCRIPT.py [the script's options]",
        description=f"Run an unchanged training script of {framework} with megatron-rollout. Options before its name win.",
        epilog=f"The other options are in docs/reference/options.md. `{command} TRAIN_SCRIPT.py {HELP_ALL}` prints them "
        f"together with those of {framework}.",
        add_help=False,
    )
    actions = add_launcher_arguments(argparse.ArgumentParser())._option_string_actions
    for flag in _SHOWN.split():
        parser._add_action(actions[flag])
    return parser.format_help()
