"""The `megatron-rollout` command. Each subcommand is the same as `python -m` with its module."""

from __future__ import annotations

import argparse
import os
import sys

from megatron_rollout import __version__

COMMANDS = {
    "doctor": ("trainer_hooks.doctor", "check the installation, the GPUs and a model"),
    "compare": ("trainer_hooks.compare", "replay your rollouts against SGLang and this engine"),
    "report": ("trainer_hooks.report", "print one shareable page about a trial or a run"),
    "slime": ("trainer_hooks.slime", "run a slime training script with the plugin"),
    "miles": ("trainer_hooks.miles", "run a Miles training script with the plugin"),
    "train": ("trainer_hooks.trainer", "run the built-in trainer"),
    "serve": ("megatron_rollout.serve", "start a rollout server"),
    "status": ("trainer_hooks.report.status", "print the state and the progress of runs"),
    "stop": ("trainer_hooks.stop", "save what a run has trained, and end it"),
    "export": ("trainer_hooks.export", "write a run's checkpoint as a Hugging Face model"),
    "view": ("trainer_hooks.view", "open the dashboard of a run"),
    "audit": ("trainer_hooks.audit", "verify the event log of a run"),
}


def main() -> None:
    """Replace this process with the module of the chosen subcommand."""
    parser = argparse.ArgumentParser(prog="megatron-rollout")
    parser.add_argument("--version", action="version", version=f"megatron-rollout {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name, (_, text) in COMMANDS.items():
        commands.add_parser(name, help=text)
    module, _ = COMMANDS[parser.parse_args(sys.argv[1:2]).command]
    os.execv(sys.executable, [sys.executable, "-m", module, *sys.argv[2:]])


if __name__ == "__main__":
    main()
