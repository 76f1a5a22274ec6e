"""Extend a train actor's out-of-memory error with the size of its longest sample and the options that would help."""

from __future__ import annotations

import contextlib
import inspect
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original, PatchError
from trainer_hooks.cells.supervision.diagnosis import OUT_OF_MEMORY
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view


def install(args: Namespace) -> None:
    """Make out-of-memory errors in the framework's forward and backward passes include advice, in this process."""

    def explain_lack_of_memory(original: Original, *arguments: object, **options: object) -> Any:
        """Name the longest sample and the limit of tokens in an out-of-memory error."""
        try:
            return original(*arguments, **options)
        except RuntimeError as error:
            first, newline, rest = str(error).partition("\n")  # The event log keeps only the first line.
            if OUT_OF_MEMORY.search(first):
                bound = inspect.signature(original).bind(*arguments, **options).arguments
                longest = max(bound["data_iterator"][0].rollout_data["total_lengths"])
                is_policy = getattr(bound["model"][0], "role", "actor") == "actor"
                error.args = (f"{first} {_advice(args, longest, is_policy)}{newline}{rest}",)
            raise

    with contextlib.suppress(PatchError):  # A fork that has renamed these trains without the advice.
        for target in (adapter().targets.forward_only, adapter().targets.train):
            target.wrapper()(explain_lack_of_memory)


def _advice(args: Namespace, longest: int, is_policy: bool) -> str:
    options = view(args)
    if options.use_dynamic_batch_size:
        limit = f"--max-tokens-per-gpu {options.max_tokens_per_gpu}"
        fills_micro_batch = longest >= options.max_tokens_per_gpu * options.context_parallel_size
    else:
        limit = f"--micro-batch-size {options.micro_batch_size}"
        fills_micro_batch = options.micro_batch_size == 1
    remedy = "Lower that limit"
    if fills_micro_batch:
        remedy = "A sample is not split among micro-batches, so shorten the samples or raise --context-parallel-size"
    if is_policy and not args.low_memory_logprobs and not rule_problems(args, LOW_MEMORY):
        remedy += f", or add {LOW_MEMORY}"
    return f"This rank's longest sample has {longest} tokens, with {limit}. {remedy}."
