"""Refuse a resume whose learning rate would reach `--min-lr` before the run ends, unless the user has asked for that."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from megatron_rollout.config.flags import ConfigError


def check_schedule(
    saved: Mapping[str, Any], *, style: str, decay_end: int, is_typed: bool, remaining: int, step: int = 1
) -> None:
    """Raise ConfigError if a resume would take optimizer steps after its decay has ended.

    A resume keeps the scheduler's position and takes the rest from its command, so a smaller batch can shorten the decay.
    A typed --lr-decay-iters may end the decay early, but not put its end into a past that the run has trained otherwise.

    Args:
        saved: The checkpoint's state of Megatron's `OptimizerParamScheduler`.
        style: The command's --lr-decay-style.
        decay_end: The scheduler's position at which the command's decay ends.
        is_typed: Whether the command has --lr-decay-iters. Otherwise the decay is meant to span the run.
        remaining: How far the rest of the run advances the scheduler.
        step: How far one optimizer step advances it. The frameworks count samples, and the built-in trainer counts steps.
    """
    position, run_end = saved["num_steps"], saved["num_steps"] + remaining
    if style == "constant" or run_end - max(decay_end, position) < step:
        return
    saved_end = saved["lr_decay_steps"]
    had_ended = saved["lr_decay_style"] != "constant" and (saved_end < position or saved_end == decay_end)
    if is_typed and (decay_end > position or had_ended):
        return
    steps = -(-run_end // step)
    raise ConfigError(
        [
            f"With this command, the learning rate has decayed to --min-lr at step {decay_end // step}, but the run "
            f"resumes at step {position // step} and ends at step {steps}. To let the decay end with the run, pass "
            f"--lr-decay-iters {steps}"
        ]
    )
