"""The settings of the framework and its router that --run-dir chooses, because they shorten a step and change no gradient.

A setting that the command or the script makes always stays.
"""

from __future__ import annotations

from argparse import Namespace
from statistics import fmean

from trainer_hooks.frameworks.launcher.memory_estimate import host_gigabytes
from trainer_hooks.frameworks.launcher.override_files import given_options
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import Settings, roles
from trainer_hooks.frameworks.servers.drafts import OUR_DRAFTS, makes_ngram_drafts
from trainer_hooks.trainer.prompt_files import read_records, split_slice
from trainer_hooks.trainer.prompt_values import Columns

#: With any of these, the script has chosen its router, that router's policy, or servers of different kinds.
_ROUTING_OPTIONS = """router_policy sglang_router_policy router_cache_threshold router_balance_abs_threshold
    router_balance_rel_threshold sglang_router_ip sglang_config prefill_num_servers"""
#: With any of these, a request may share a long prefix with an earlier one.
_WITH_PREFIXES = ("custom_generate_function_path", "use_session_server", "multimodal_keys")
#: The mean length of this many prompts stands for the dataset's.
_SAMPLED_PROMPTS = 256
#: A short prompt has at most this many characters, and at most as many as a response may have tokens.
_SHORT_PROMPT = 4096
#: Only a repeated prompt matches its cached prefix this well. The router sends any other to the least busy server.
_WHOLE_PROMPT = 0.99
#: A node needs this multiple of the trainers' host memory: as much again for a save or a heal, and for all else.
_AMPLE = 3


def choose_speed(args: Namespace) -> dict[str, str]:
    """Make the choices of a run with --run-dir, and return the plan's rows about them."""
    if not args.run_dir:
        return {}
    rows, given = {}, given_options(args)
    if adapter().starts_servers(args):
        rows["Routing"] = _choose_routing(args, given)
    if not view(args).debug_rollout_only and view(args).num_rollout != 0:
        rows["Garbage collection"] = _choose_gc_freeze(args, given)
        if adapter().retained_buffer_hook and view(args).offload_train:
            rows["Offload buffer"] = _choose_retained_buffer(args, given)
    return rows


def _choose_routing(args: Namespace, given: set[str]) -> str:
    if reason := _why_routing_stays(args, given):
        return f"as in the script, because {reason}"
    algorithm = view(args).sglang_speculative_algorithm
    if algorithm == "NGRAM" or (wants_megatron(args) and makes_ngram_drafts(args) and algorithm in (None, OUR_DRAFTS)):
        args.router_cache_threshold = _WHOLE_PROMPT
        # A prompt of an earlier epoch returns to its server, unless that is more than one group ahead.
        args.router_balance_abs_threshold, args.router_balance_rel_threshold = view(args).n_samples_per_prompt, 1.0
        return "each group to the least busy server, as n-gram drafts learn from a group's other samples"
    args.router_policy = "round_robin"
    return "evenly over the servers (--router-policy round_robin), as the prompts are short and have one turn"


def _why_routing_stays(args: Namespace, given: set[str]) -> str:
    options = view(args)
    names = [name for name in _ROUTING_OPTIONS.split() if name in given]
    names += [name for name in _WITH_PREFIXES if options[name]]
    if options.rollout_function_path not in adapter().rollout_functions:
        names.append("rollout_function_path")
    if names:
        return f"it has {as_flag(names[0])}"
    if options.router not in (None, "sglang"):
        return "the run does not use sglang-router"
    if any(dataset.custom_generate_function_path for dataset in options.eval_datasets or ()):
        return "an evaluation has its own generate function"
    if (options.rollout_num_gpus or 0) <= options.rollout_num_gpus_per_engine:
        return "the run has at most one server"
    try:
        characters = _mean_prompt_characters(args)
    except (OSError, ValueError):  # The framework reports a file that it cannot read either.
        return "the length of the prompts is unknown"
    is_short = characters <= min(_SHORT_PROMPT, options.rollout_max_response_len or _SHORT_PROMPT)
    return "" if is_short else f"prompts of about {characters:,.0f} characters are worth caching"


def _mean_prompt_characters(args: Namespace) -> float:
    """Return the mean length of the first prompts with their tools. Raises OSError or ValueError."""
    options = view(args)
    path, rows = split_slice(options.prompt_data or "")
    first = max(0, rows.start or 0)
    keys = [key for key in (options.input_key, options.tool_key) if key]
    columns = Columns(keys[:1], keys[1:], further=False)
    records = read_records(f"{path}@[{first}:{first + _SAMPLED_PROMPTS}]", "--prompt-data", columns)
    return fmean(sum(len(str(row.get(key) or "")) for key in keys) for *_, row in records)


def _choose_gc_freeze(args: Namespace, given: set[str]) -> str:
    if "train_gc_freeze" not in given:
        args.train_gc_freeze = not args.no_gc_freeze
    if args.train_gc_freeze:
        return "skips the objects that exist after the trainer's start"
    return "covers all objects of the trainer, as the command asks"


def _choose_retained_buffer(args: Namespace, given: set[str]) -> str:
    options = view(args)
    if "offload_train_retain_host_backup" in given:
        return f"{'kept' if options.offload_train_retain_host_backup else 'freed'} between offloads, as in the script"
    reasons = {
        "the trainer offloads to a disk": options.offload_train_target != "cpu",
        "--colocate-memory-peak-device gpu saves host memory": options.colocate_memory_peak_device == "gpu",
        "a weight update of LoRA would read a kept buffer even if it is outdated": options.lora_rank,
        "the options do not give the model's size": not (gigabytes := host_gigabytes(args)),
    }
    if reason := next((reason for reason, applies in reasons.items() if applies), ""):
        return f"freed between offloads, because {reason}"
    Settings(args).retains_buffer_from_gb = needed = _AMPLE * len(roles(args)) * gigabytes
    add_init_hook(args, adapter().retained_buffer_hook)
    return f"kept between offloads, on each node whose memory and cgroup allow {needed:,} GB"
