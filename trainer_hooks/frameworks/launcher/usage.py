"""The launcher's --help, which shows only the options that most runs need."""

from __future__ import annotations

import argparse

from trainer_hooks.frameworks.options.args import RUN_DIR, add_launcher_arguments

HELP_ALL = "--help-all"
_SHOWN = f"""{RUN_DIR} --dry-run --num-trainer-cells --no-lean-steps --recovery-save-interval --rollout-backend
    --rollout-python --true-on-policy"""


def short_help(framework: str) -> str:
    """Return the text of --help."""
    command = f"python -m trainer_hooks.{framework}"
    parser = argparse.ArgumentParser(
        usage=f"{command} TRAIN_SCRIPT.py {RUN_DIR} DIR [options of {framework}]",
        description=f"Run an unchanged training script of {framework} with megatron-rollout.",
        epilog=f"The other options are in docs/reference/options.md. `{command} TRAIN_SCRIPT.py {HELP_ALL}` prints them "
        f"together with those of {framework}.",
        add_help=False,
    )
    actions = add_launcher_arguments(argparse.ArgumentParser())._option_string_actions
    for flag in _SHOWN.split():
        parser._add_action(actions[flag])
    return parser.format_help()
