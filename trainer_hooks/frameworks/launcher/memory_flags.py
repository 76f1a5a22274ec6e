"""Ask the framework's parser which faster flags it accepts, and apply those that --tune-memory has chosen."""

from __future__ import annotations

import contextlib
import io
import logging
import math
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.log_replay import readable_events
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning
from trainer_hooks.frameworks.launcher.command_line import typed_words
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU, TUNE_MEMORY, faster_flags
from trainer_hooks.frameworks.restart.launches import runs_as_command
from trainer_hooks.frameworks.rollouts.run_settings import by_name
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import Settings, load_function

#: The option with which the user has decided against each flag.
_CONTRARY = {KEEP_ACTIVATIONS: "--recompute-method", STAY_ON_GPU: "--offload-train"}
#: With any of these, a sample may be more than a prompt of the dataset and one response, or a micro-batch has no limit.
_UNBOUNDED = """custom_generate_function_path custom_convert_samples_to_train_data_path multimodal_keys
    load_debug_rollout_data balance_by_flops"""
#: A decision holds while these options, the size of a cell and the longest micro-batch stay the same.
_LAYOUT = """tensor_model_parallel_size pipeline_model_parallel_size virtual_pipeline_model_parallel_size
    context_parallel_size expert_model_parallel_size expert_tensor_parallel_size optimizer_cpu_offload lora_rank
    low_memory_logprobs no_low_memory_logprobs colocate rollout_backend rollout_num_gpus_per_engine
    sglang_mem_fraction_static"""

#: Calls the framework's parser with further flags, and returns the results of `Adapter.read`.
type Read = Callable[[Sequence[str]], tuple[Namespace, object]]


def with_flags[T](flags: Sequence[str], parse: Callable[[], T]) -> T:
    """Call `parse` with `flags` at the end of the command line. The launch's own command stays as it was typed."""
    given, sys.argv = sys.argv, [*sys.argv, *" ".join(flags).split()]
    try:
        return parse()
    finally:
        sys.argv = given


def apply_tuning(args: Namespace, parsed: object, read: Read) -> tuple[Namespace, object, str]:
    """Return the results of `read` with the run's tuned flags, given those without any. The third is the plan's line."""
    options = view(args)
    if args.tune_memory and args.num_trainer_cells is None:
        raise ConfigError([f"{TUNE_MEMORY} saves and restarts the run, which needs trainer cells; add {RUN_DIR} DIR"])
    trains = args.num_trainer_cells and not options.debug_rollout_only and options.num_rollout != 0
    if not trains or (args.dry_run and not args.tune_memory):
        return args, parsed, ""
    typed = by_name(typed_words)
    refused = [flag for flag in faster_flags(args) if _CONTRARY[flag] in typed or not _is_accepted(read, flag)]
    Settings(args).refused_flags = tuple(refused)
    if not args.tune_memory:
        return args, parsed, ""
    if reason := _why_no_tuning(args):
        return args, parsed, f"off, because {reason}"
    if (prompt_tokens := _longest_prompt(args)) is None:
        return args, parsed, "off, because the prompts are not one dataset of texts, so their length has no known bound"
    layout = {name: options[name] for name in _LAYOUT.split()} | {"faster_flags": faster_flags(args)}
    layout["cell_gpus"] = options.actor_num_nodes * options.actor_num_gpus_per_node // args.num_trainer_cells
    events = readable_events([Path(args.output_dir, "events.jsonl")] if args.output_dir else [])
    MemoryTuning.current = tuning = MemoryTuning(layout, longest_micro_batch(args, prompt_tokens), events)
    if tuning.flags:
        args, parsed = _read_quietly(read, tuning.flags)
        Settings(args).refused_flags = tuple(refused)
        return args, parsed, f"adds {' '.join(tuning.flags)}, as an earlier launch has decided"
    if tuning.abandoned_on:
        return args, parsed, f"off on {', '.join(sorted(tuning.abandoned_on))}, where the run has failed with its flags"
    return args, parsed, f"may add {' '.join(faster_flags(args))}, for up to {tuning.tokens:,} tokens in a micro-batch"


def _read_quietly(read: Read, flags: Sequence[str]) -> tuple[Namespace, object]:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.ExitStack() as quiet:  # The first parse has said it.
        quiet.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.WARNING)
        return read(flags)


def _is_accepted(read: Read, flag: str) -> bool:
    """Return whether the framework accepts a flag beside the script's options, and none of them overrides it."""
    try:
        args, _ = _read_quietly(read, [flag])
    except (Exception, SystemExit):  # The frameworks refuse options with errors of any type.
        return False
    return not any(flag in faster_flags(role_args) for role_args in options_by_role(args).values())


def _why_no_tuning(args: Namespace) -> str:
    options = view(args)
    if not faster_flags(args):
        return "the script's options leave no recomputation or offloading that it could turn off"
    if not (options.save and runs_as_command()):
        return "the launcher cannot save and restart this run"
    unbounded = [name for name in _UNBOUNDED.split() if options[name]]
    if options.rollout_function_path not in adapter().rollout_functions:
        unbounded.append("rollout_function_path")
    if not has_stock_data_source(args):
        unbounded.append("data_source_path")
    if unbounded:
        return f"the length of a micro-batch has no known bound with {as_flag(unbounded[0])}"
    return "" if options.rollout_max_response_len else "the script has no --rollout-max-response-len"


def _longest_prompt(args: Namespace) -> int | None:
    """Return the tokens of the longest prompt, as the framework's data source templates and filters them."""
    from transformers import AutoTokenizer

    source = load_function(view(args).data_source_path)(Namespace(**vars(args) | {"dump_details": None}))
    dataset = getattr(source, "dataset", None)
    if not dataset or not all(isinstance(sample.prompt, str) for sample in dataset.samples):
        return None
    tokenizer, longest = AutoTokenizer.from_pretrained(view(args).hf_checkpoint, trust_remote_code=True), 0
    for prompt in sorted((sample.prompt.encode() for sample in dataset.samples), key=len, reverse=True):
        if len(prompt) < longest:  # A token has at least one byte, so no later prompt can be longer.
            break
        longest = max(longest, len(tokenizer.encode(prompt.decode(), add_special_tokens=False)))
    return longest


def longest_micro_batch(args: Namespace, prompt_tokens: int) -> int:
    """Return a rank's part of the longest micro-batch that the options allow, in tokens and with its padding."""
    options = view(args)
    sample = min(prompt_tokens + options.rollout_max_response_len, options.max_seq_len or math.inf)
    tokens = math.ceil(sample / options.context_parallel_size)
    # A sample above --max-tokens-per-gpu is not split, but gets a micro-batch of its own.
    tokens = (
        max(tokens, options.max_tokens_per_gpu) if options.use_dynamic_batch_size else tokens * options.micro_batch_size
    )
    multiple = options.tensor_model_parallel_size * options.data_pad_size_multiplier
    return int(math.ceil(tokens / multiple) * multiple)
