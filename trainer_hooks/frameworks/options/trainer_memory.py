"""`--low-memory-logprobs` in the launcher, and the advice for a trainer that runs out of memory."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.options.args import raise_if, wants_megatron
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view


def can_keep_activations(args: Namespace) -> bool:
    """Return whether the run recomputes all layers, and could do without that if its memory allowed it."""
    options = view(args)
    recomputes = options.recompute_granularity, options.recompute_method
    always_recomputes = options.true_on_policy
    has_graphs = options.cuda_graph_impl not in (None, "none")  # A graph's layers may have no hooks.
    return recomputes == ("full", "uniform") and not (always_recomputes or has_graphs)


def use_memory_hooks(args: Namespace) -> None:
    """Add the train actors' hooks for --low-memory-logprobs and for advice after an out-of-memory error.

    Call this before `use_exact_training`, whose logprobs must replace those of --low-memory-logprobs.

    Raises:
        ConfigError: The run cannot use --low-memory-logprobs.
    """
    if args.low_memory_logprobs and not adapter().has_fused_logprobs:
        raise_if(rule_problems(args, LOW_MEMORY), LOW_MEMORY)
        add_init_hook(args, adapter().low_memory_hook)
    has_cells = args.num_trainer_cells is not None
    if args.low_memory_logprobs or has_cells or wants_megatron(args):
        add_init_hook(args, "trainer_hooks.frameworks.rank.out_of_memory.install")
