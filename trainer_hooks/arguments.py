"""Command-line options that the built-in trainer, slime and Miles share.

An option that the parser already has keeps its definition. An existing `--rollout-backend` gains our choices.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from typing import Any

BACKENDS = ("megatron", "sglang")


class Number:
    """An argparse `type` for a number with a valid range, which `rule` describes.

    `out_of_range` checks the range after parsing, so that all invalid values are reported at once.
    """

    def __init__(self, kind: type[int] | type[float], rule: str, holds: Callable[[float], bool]) -> None:
        self.kind, self.rule, self.holds = kind, rule, holds
        self.__name__ = kind.__name__  # argparse uses this name in its error message.

    def __call__(self, text: str) -> float:
        return self.kind(text)


count = Number(int, ">= 1", lambda n: n >= 1)
natural = Number(int, ">= 0", lambda n: n >= 0)
amount = Number(float, "a finite number >= 0", lambda x: math.isfinite(x) and x >= 0)
positive = Number(float, "a finite number > 0", lambda x: math.isfinite(x) and x > 0)
fraction = Number(float, "in [0, 1]", lambda x: 0 <= x <= 1)
port = Number(int, "in [0, 65535]", lambda n: 0 <= n < 2**16)


def out_of_range(parser: argparse.ArgumentParser, args: Any) -> list[str]:
    """Return one message for each number in `args` that is outside its option's range."""
    return [
        f"{action.option_strings[0]} must be {action.type.rule}, got {value}"
        for action in parser._actions
        if isinstance(action.type, Number)
        and (value := getattr(args, action.dest, None)) is not None
        and not action.type.holds(value)
    ]


#: What the help shows for a value.
_METAVARS = {int: "N", float: "X", str: "TEXT"}


def option_group(parser: argparse.ArgumentParser, title: str) -> Callable[..., None]:
    """Create an argument group, and return a function that adds an option unless the parser already has it.

    That function's `kind` is an argparse type, a tuple of choices, or None for a switch. Its `needs` names the
    option, or "option value", without which the new option has no effect.
    """
    group = parser.add_argument_group(title)

    def add(name: str, kind: Any, text: str, default: Any = None, *, needs: str = "", **more: Any) -> None:
        if name in parser._option_string_actions:
            return
        if kind is None:
            more["action"], default = "store_true", False
        elif isinstance(kind, tuple):
            more["choices"] = kind
        else:
            more["type"] = kind
            more.setdefault("metavar", _METAVARS.get(getattr(kind, "kind", kind), kind.__name__.upper()))
        if isinstance(default, int | float | str) and default is not False and "default:" not in text:
            text += " (default: %(default)s)"
        group.add_argument(name, help=text, default=default, **more).needs = needs  # type: ignore[attr-defined]

    return add


def add_engine_arguments(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    """Add `--rollout-backend` and the options of a server's engine to `parser`, and return it.

    Options that it already has are kept. The parser does not check numeric ranges, so call `out_of_range` after
    parsing.
    """
    if (existing := parser._option_string_actions.get("--rollout-backend")) is not None:
        existing.choices = list(dict.fromkeys([*(existing.choices or ()), *BACKENDS]))
    ours = "--rollout-backend megatron"
    add = option_group(parser, "Megatron rollouts")
    add("--rollout-backend", BACKENDS, "Inference engine for rollouts", "sglang")
    add(
        "--rollout-tensor-model-parallel-size",
        count,
        "TP size of a server (default: that of training; in slime and Miles, from --rollout-num-gpus-per-engine)",
        needs=ours,
    )
    add(
        "--rollout-pipeline-model-parallel-size",
        count,
        "PP size of a server (default: that of training; in slime and Miles, from --sglang-pp-size)",
        needs=ours,
    )
    add("--rollout-max-requests", count, "Maximum concurrent requests per server", needs=ours)
    add("--rollout-kv-cache-gb", positive, "KV cache size per rollout rank, in GB", needs=ours)
    add("--deterministic", None, "Make runs reproducible with fixed sample assignment and deterministic kernels")
    add = option_group(parser, "Advanced: Megatron rollouts")
    fate = "What to do with the KV cache in training, and in weight updates outside an in_place pause"
    add("--rollout-kv-mode", ("persist", "offload", "recompute"), fate, "recompute", needs=ours)
    add(
        "--rollout-prefix-cache", None, "Use the prefix cache. It is on by default, unless --deterministic.", needs=ours
    )
    drafts = "Speculative decoding that needs no draft model: make n-gram drafts and Gumbel noise the defaults"
    add("--rollout-drafts", None, drafts, needs=ours)
    noise = "With gumbel, more drafts are accepted, but a seed gives other tokens (default: uniform)"
    add("--rollout-sampling-noise", ("uniform", "gumbel"), noise, needs=ours)
    kernels = ("auto", "flash", "triton", "torch")
    add("--rollout-attention-backend", kernels, "Paged attention kernel", "auto", needs=ours)
    fp8 = "Whether an FP8 checkpoint stays in FP8; auto keeps it on Hopper GPUs"
    add("--rollout-fp8-weights", ("auto", "keep", "dequantize"), fp8, "auto", needs=ours)
    return parser


def add_cell_arguments(parser: argparse.ArgumentParser) -> None:
    """Add `--num-trainer-cells` and the options for fault tolerance and the control API to `parser`.

    Options that it already has are kept. The parser does not check numeric ranges, so call `out_of_range` after
    parsing.
    """
    add = option_group(parser, "Independent trainer cells")
    add("--num-trainer-cells", count, "Number of trainer cells (default: off in slime and Miles, else from the GPUs)")
    add(
        "--on-cell-failure",
        ("continue", "wait"),
        "Retry a step with the surviving cells, or wait for the replacement",
        "continue",
    )
    add("--control-port", port, "Port of the dashboard and control API; 0 picks a free one (default: off)")
    add("--control-host", str, "Address of the dashboard and control API", "127.0.0.1", needs="--control-port")
    add = option_group(parser, "Advanced: trainer cells")
    restarts = "Restarts of one cell within 100 rollouts before its GPUs are excluded"
    add("--max-cell-restarts", natural, restarts, 5, needs="--use-fault-tolerance")
    add(
        "--no-warm-spares",
        None,
        "Keep no idle processes for fast restarts, which saves CPU memory",
        needs="--use-fault-tolerance",
    )
    stall = "Seconds that a cross-cell all-reduce may stall after all cells have entered it"
    add("--cross-cell-timeout", positive, stall, 120.0)
    add("--heartbeat-interval", positive, "Seconds between heartbeats", 0.5)
    add("--heartbeat-misses", count, "Consecutive missed heartbeats after which a silent cell is replaced", 120)
    checksums = "Log a checksum of every cell's weights at every version, for the audit"
    add("--check-weights", None, checksums, needs="--rollout-backend megatron")
    add("--enable-fault-injection", None, "Allow --inject-fault and fault injection through the control API")
    form = {"action": "append", "metavar": "MOMENT:HOW:SIDE:CELL@ROLLOUT"}
    add(
        "--inject-fault",
        str,
        "Inject a fault at a named point; repeatable",
        [],
        needs="--enable-fault-injection",
        **form,
    )
