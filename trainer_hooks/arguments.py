"""Command-line options that the built-in trainer, slime and Miles share.

An option that the parser already has keeps its definition. An existing `--rollout-backend` gains our choices.
"""

from __future__ import annotations

import argparse
import math
import os
from typing import Any, NamedTuple

from megatron_rollout.config.engine import ENGINE_FLAGS
from megatron_rollout.config.flags import EntryPoint, Number, count, natural, option_group, positive
from trainer_hooks.samples.zero_advantages import SKIP

BACKENDS = ("megatron", "sglang")
ON_DATA_CHANGE, KEEP_POSITION, START_ANEW = "--on-data-change", "keep-position", "start-anew"
#: The options of the optimizer and of the run's length. A resume takes them from its command, and prints their changes.
OPTIMIZER_OPTIONS = (
    *("lr", "min_lr", "lr_decay_style", "lr_decay_iters", "lr_warmup_iters", "lr_warmup_fraction", "lr_warmup_init"),
    *(
        "lr_wsd_decay_style",
        "lr_wsd_decay_iters",
        "decoupled_lr",
        "decoupled_min_lr",
        "critic_lr",
        "critic_lr_warmup_iters",
    ),
    *("weight_decay", "weight_decay_incr_style", "start_weight_decay", "end_weight_decay", "clip_grad"),
    *("adam_beta1", "adam_beta2", "adam_eps", "sgd_momentum", "muon_momentum", "num_rollout", "num_epoch"),
)
amount = Number(float, "a finite number >= 0", lambda x: math.isfinite(x) and x >= 0)
fraction = Number(float, "in [0, 1]", lambda x: 0 <= x <= 1)
port = Number(int, "in [0, 65535]", lambda n: 0 <= n < 2**16)


class RunPoint(NamedTuple):
    """A run's absolute directory, and the last rollout of one of its checkpoints, or None for the newest."""

    directory: str
    rollout: int | None = None

    def __str__(self) -> str:
        return self.directory if self.rollout is None else f"{self.directory}:{self.rollout}"


def run_point(text: str) -> RunPoint:
    """Parse `RUN[:N]` as an argparse type. A directory whose own name ends like `:N`, such as a time, is taken whole.

    RUN need not exist, because a run that has its own checkpoint no longer needs the one from which it began.
    """
    directory, colon, number = text.rpartition(":")
    if not colon or os.path.isdir(text) or not (number.isdecimal() or os.path.isdir(directory)):
        directory, number = text, ""
    elif not number.isdecimal():
        raise argparse.ArgumentTypeError(f"N in RUN:N must be the number of a rollout, got {number!r}")
    if not directory:
        raise argparse.ArgumentTypeError(f"RUN[:N] must name a run's directory, got {text!r}")
    return RunPoint(os.path.abspath(directory), int(number) if number else None)


def out_of_range(parser: argparse.ArgumentParser, args: Any) -> list[str]:
    """Return one message for each number in `args` that is outside its option's range."""
    return [
        f"{action.option_strings[0]} must be {action.type.rule}, got {value}"
        for action in parser._actions
        if isinstance(action.type, Number)
        and (value := getattr(args, action.dest, None)) is not None
        and not action.type.holds(value)
    ]


def add_engine_arguments(
    parser: argparse.ArgumentParser, *, entry_point: EntryPoint = "custom"
) -> argparse.ArgumentParser:
    """Add `--rollout-backend` and the options of a server's engine to `parser`, and return it.

    Options that it already has are kept. The parser does not check numeric ranges, so call `out_of_range` after
    parsing.
    """
    if (existing := parser._option_string_actions.get("--rollout-backend")) is not None:
        existing.choices = list(dict.fromkeys([*(existing.choices or ()), *BACKENDS]))
    ours = "--rollout-backend megatron"
    add = option_group(parser, "Megatron rollouts")
    add("--rollout-backend", BACKENDS, "Inference engine for rollouts", "sglang")
    size = "{} size of a server (default: that of training; in slime and Miles, from {})"
    add("--rollout-tensor-model-parallel-size", count, size.format("TP", "--rollout-num-gpus-per-engine"), needs=ours)
    add("--rollout-pipeline-model-parallel-size", count, size.format("PP", "--sglang-pp-size"), needs=ours)
    for flag in ENGINE_FLAGS:
        flag.add_to(parser, "Megatron rollouts" if flag.basic else "Advanced: Megatron rollouts", entry_point)
    if entry_point != "custom":  # A training loop has to implement it.
        later = "Later rollouts that may generate while one finishes; also a token's maximum age in weight updates"
        option_group(parser, "Rollouts ahead")("--max-rollouts-ahead", natural, later, 0)
    return parser


def add_skipping_argument(parser: argparse.ArgumentParser) -> None:
    """Add `--skip-zero-advantages`, which the training loop has to implement."""
    skip = "Do not compute samples whose advantage is zero. The gradient stays the same"
    option_group(parser, "Work without a gradient")(SKIP, None, skip)


def ahead_problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option that rules out `--max-rollouts-ahead` in every trainer."""
    problems = []
    if not (args.use_tis or args.use_rollout_logprobs):
        problems.append("tokens of older weights need a correction; add --use-tis or --use-rollout-logprobs")
    if versions := getattr(args, "rollout_prefix_cache_versions", 0):
        problems.append(f"the KV cache must be current; leave out --rollout-prefix-cache-versions {versions}")
    return problems


def add_cell_arguments(parser: argparse.ArgumentParser) -> None:
    """Add `--num-trainer-cells` and the options for fault tolerance and the control API to `parser`.

    Options that it already has are kept. The parser does not check numeric ranges, so call `out_of_range` after
    parsing.
    """
    add = option_group(parser, "Independent trainer cells")
    cells = (
        "Number of trainer cells (default: in slime and Miles, 1 with --run-dir and else off; otherwise from the GPUs)"
    )
    add("--num-trainer-cells", count, cells)
    retry = "Retry a step with the surviving cells, or wait for the replacement"
    add("--on-cell-failure", ("continue", "wait"), retry, "continue")
    changed = "How a resume goes on if the prompts or their order have changed (default: it is refused)"
    add(ON_DATA_CHANGE, (KEEP_POSITION, START_ANEW), changed)
    add("--control-port", port, "Port of the dashboard and control API; 0 picks a free one (default: off)")
    add("--control-host", str, "Address of the dashboard and control API", "127.0.0.1", needs="--control-port")
    add = option_group(parser, "Advanced: trainer cells")
    restarts = "Restarts of one cell within 100 rollouts before it tries other GPUs"
    add("--max-cell-restarts", natural, restarts, 5, needs="--use-fault-tolerance")
    spares = "Keep no idle processes for fast restarts, which saves CPU memory"
    add("--no-warm-spares", None, spares, needs="--use-fault-tolerance")
    stall = "Seconds that a cross-cell all-reduce may stall after all cells have entered it"
    add("--cross-cell-timeout", positive, stall, 120.0)
    failing = "Seconds of failing steps or weight updates before the run restarts; at least three attempts' time"
    add("--recovery-timeout", positive, failing, 1800.0)
    add("--heartbeat-interval", positive, "Seconds between heartbeats", 0.5)
    add("--heartbeat-misses", count, "Consecutive missed heartbeats after which an unresponsive cell is replaced", 120)
    checksums = "Log a checksum of every cell's weights at every version, for the audit"
    add("--check-weights", None, checksums, needs="--rollout-backend megatron")
    add("--enable-fault-injection", None, "Allow --inject-fault and fault injection through the control API")
    form = {"action": "append", "metavar": "MOMENT:HOW:SIDE:CELL@ROLLOUT"}
    fault = "Inject a fault at a named point; repeatable"
    add("--inject-fault", str, fault, [], needs="--enable-fault-injection", **form)
