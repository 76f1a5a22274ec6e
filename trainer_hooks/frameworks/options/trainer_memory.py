"""The options that trade the trainer's memory for time, and the advice for a trainer that runs out of memory."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.options.args import raise_if, wants_megatron
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

TUNE_MEMORY = "--tune-memory"
KEEP_ACTIVATIONS = "--recompute-method block --recompute-num-layers 0"
STAY_ON_GPU = "--no-offload-train"


def faster_flags(args: Namespace) -> list[str]:
    """Return the flags that would shorten the run's steps with the same gradient, if its GPUs had the memory."""
    options, flags = view(args), []
    recomputes = (options.recompute_granularity, options.recompute_method) == ("full", "uniform")
    always_recomputes = options.true_on_policy or options.megatron_config  # That file may set the method again.
    has_graphs = options.cuda_graph_impl not in (None, "none")  # A graph's layers may have no hooks.
    trains_beside_servers = options.colocate and not options.offload_rollout
    if recomputes and not (always_recomputes or has_graphs or trains_beside_servers):
        flags.append(KEEP_ACTIVATIONS)
    knows_servers = options.sglang_mem_fraction_static and not (options.sglang_config or options.rollout_kv_cache_gb)
    must_offload = options.use_critic or options.colocate_memory_peak_device == "gpu"  # No parser refuses these.
    if options.offload_train and options.colocate and knows_servers and not must_offload:
        flags.append(STAY_ON_GPU)
    return [flag for flag in flags if flag not in Settings(args).refused_flags]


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
