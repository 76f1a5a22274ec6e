"""The functions that `trainer_hooks.arguments` had in b584427."""

from __future__ import annotations

import argparse
from typing import Any

#: Flags that have since moved to the built-in trainer's parser.
_FLAGS: dict[str, dict[str, Any]] = {
    "--num-rollout-cells": dict(type=int),
    "--rollout-context-parallel-size": dict(type=int, default=1),
    "--rollout-data-parallel-size": dict(type=int, default=1),
    "--balance-by": dict(choices=("tokens", "flops"), default="tokens"),
    "--balance-sizes": dict(choices=("free", "equal"), default="free"),
    "--max-failed-fraction": dict(type=float, default=0.0),
    "--refit-timeout": dict(type=float, default=120.0),
    "--refit-transport": dict(choices=("reshard", "broadcast", "disk"), default="reshard"),
    "--true-on-policy": dict(action="store_true"),
}


def add_rollout_backend_arguments(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    """Add the options of rollout cells and trainer cells that `parser` lacks, and return it."""
    from trainer_hooks.arguments import add_cell_arguments, add_engine_arguments

    add_engine_arguments(parser)
    add_cell_arguments(parser)
    for flag, options in _FLAGS.items():
        if flag not in parser._option_string_actions:
            parser.add_argument(flag, **options, help="see python -m trainer_hooks.trainer --help")
    return parser
