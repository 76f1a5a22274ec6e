"""Miles' options: how ours get through its parser, and what of its own our servers do not do.

From 0.2.0 on Miles makes a frozen, typed configuration of what it has parsed, and refuses options that have no field in it.
So they are read before that, where they are one flat namespace in every version.
"""

from __future__ import annotations

import argparse
import copy
import importlib
import inspect
import logging
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest.mock import patch

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import option_problems
from trainer_hooks.hosts.args import (
    add_host_arguments,
    common_problems,
    group_problems,
    raise_if,
    setting_problems,
    smallest_cell,
    wants_megatron,
)
from trainer_hooks.hosts.server import replace_sglang

logger = logging.getLogger(__name__)

#: {what Miles has parsed: why it must not be set}
_REFUSED = {
    "rollout_external": "--rollout-external-engine-addrs: these addresses would replace the cells",
    "true_on_policy_mode": "--true-on-policy-mode: Miles' trainer matches SGLang's kernels bit for bit, not a cell's; "
    "use --deterministic for samples that repeat",
    "recompute_logprobs_via_prefill": "--recompute-logprobs-via-prefill: it needs kernels of SGLang's; leave it out",
    "rollout_top_logprobs_num": "--rollout-top-logprobs-num: not tested with what cells answer; leave it out",
    "check_weight_update_allow_quant_error": "--check-weight-update-allow-quant-error: cells compare checksums; "
    "leave it out, and --check-weight-update-equal with it",
    "use_output_store": "--use-output-store: cells put everything into their answers; leave it out",
    "rollout_routed_expert_format": "--rollout-routed-expert-format: cells keep experts in bfloat16; leave it out",
}
#: The same where the servers get an adapter.
_REFUSED_OF_LORA = {
    "multi_lora": "--multi-lora: one adapter is merged into a cell's weights; train one at a time",
    "lora_adapter_path": "--lora-adapter-path: a cell takes adapters from the trainer alone; merge this one into "
    "--hf-checkpoint",
    "check_lora_weight_equal": "--check-lora-weight-equal: an adapter is merged into the weights; leave it out",
}


def is_typed() -> bool:
    """Whether this Miles is 0.2.0 or later."""
    return hasattr(importlib.import_module("miles.utils.arguments"), "AllConfig")


def read(parse: Callable[[], Any]) -> tuple[Any, Any]:
    """(all options in one namespace, what Miles' script gets) of Miles' `parse`."""
    module: Any = importlib.import_module("miles.utils.arguments")
    first_check, last_check = module.miles_validate_args, module.sglang_validate_args
    given, flat = argparse.Namespace(), argparse.Namespace()

    def before_checks(args: Any) -> None:
        nonlocal given
        given = copy.copy(args)
        if wants_megatron(args) and args.deterministic:  # only then do Miles' requests have seeds
            args.sglang_enable_deterministic_inference = True
        (_refuse_cells_that_die if is_typed() else _lead_to_our_cells)(args)
        first_check(args)

    def after_checks(args: Any) -> None:
        nonlocal flat
        last_check(args)
        flat = copy.copy(args) if is_typed() else args
        flat.derived_sglang_options = {
            name.removeprefix("sglang_"): value
            for name, value in vars(args).items()
            if name.startswith("sglang_") and "router" not in name and value != getattr(given, name, None)
        }
        if is_typed():
            for name in vars(add_host_arguments(argparse.ArgumentParser()).parse_args([])):
                delattr(args, name)

    with patch.multiple(module, miles_validate_args=before_checks, sglang_validate_args=after_checks):
        parsed = parse()
    if is_typed():
        flat.sglang = parsed.sglang
    return flat, parsed


def _lead_to_our_cells(args: Any) -> None:
    """`--ft-components train` makes our trainer cells; by default one for each replica of the model."""
    if args.use_fault_tolerance and "train" in (args.ft_components or ()):
        args.ft_components = [name for name in args.ft_components if name != "train"]
        if args.num_trainer_cells is None:
            args.num_trainer_cells = args.actor_num_nodes * args.actor_num_gpus_per_node // smallest_cell(args)


def _refuse_cells_that_die(args: Any) -> None:
    """From 0.2.0 on. Before Miles' own checks, which would ask for a way for weights that is refused next."""
    components = set(args.ft_components or ["rollout"]) if args.use_fault_tolerance else set()
    found = []
    if args.num_trainer_cells is not None:
        found.append("--num-trainer-cells: its trainer is not the one that cells are tested with; see docs/miles.md")
    if wants_megatron(args) and components - {"train"}:
        found.append(
            "--use-fault-tolerance: it replaces only engines that take weights by p2p, which rollout cells do not; "
            "leave it out, or give --ft-components train"
        )
    raise_if(found, "Miles 0.2.0 or later")
    if "train" in components:
        logger.warning("--ft-components train: from Miles 0.2.0 on these are its own trainer cells")


def problems(args: Any) -> list[str]:
    """What of these options Megatron cells do not do, a line each."""
    found = common_problems(args)
    if args.update_weight_transfer_mode not in ("broadcast", "broadcast_packed") and not args.colocate:
        found.append(f"--update-weight-transfer-mode {args.update_weight_transfer_mode}: use broadcast")
    for name in ("cluster_backend", "worker_comm_backend"):
        if (value := getattr(args, name, None)) not in (None, "ray"):
            found.append(f"--{name.replace('_', '-')} {value}: this launcher knows workers on Ray alone; use ray")
    found += [line for name, line in _REFUSED.items() if getattr(args, name, None)]
    if hasattr(args, "rollout_sampling_logprobs_mode") and (args.rollout_top_p < 1 or args.rollout_top_k > 0):
        found.append(
            "--rollout-top-p, --rollout-top-k: this Miles wants the nucleus of each token then; leave them out"
        )
    if not getattr(args, "lora_train_only", False):
        found += [line for name, line in _REFUSED_OF_LORA.items() if getattr(args, name, None)]
        if getattr(args, "experts_shared_outer_loras", False) and _joins_experts(args.hf_checkpoint):
            hint = "this model's experts are one tensor, which takes no adapter; train without theirs"
            found.append(f"--experts-shared-outer-loras: {hint}")
    if getattr(args, "sglang_pp_size", 1) > 1 and not _counts_stages():
        found.append("--sglang-pp-size: this Miles gives an engine GPUs for one stage; leave it out")
    derived = setting_problems(getattr(args, "derived_sglang_options", {}))
    found += [f"one of the options lets Miles set --sglang-{line}" for line in derived]
    if getattr(args, "sglang_config", None) or getattr(args, "eval_num_gpus", 0):
        found += _group_problems(args)
    return list(dict.fromkeys(found))


def _group_problems(args: Any) -> Iterator[str]:
    """Of the engines that --sglang-config and --eval-num-gpus ask for."""
    from miles.backends.sglang_utils import sglang_config

    for model in (args.sglang if is_typed() else sglang_config.resolve_sglang_config(args)).models:
        for group in model.server_groups:
            yield from (f"engines of {model.name}: {line}" for line in group_problems(args, group))
            if group.overrides.get("pp_size", 1) > 1 and not _counts_stages():
                yield f"engines of {model.name}: pp_size: this Miles gives an engine GPUs for one stage; leave it out"


def _counts_stages() -> bool:
    from miles.backends.sglang_utils.sglang_engine import compute_engine_launch_cmd

    return "pp_size" in inspect.signature(compute_engine_launch_cmd).parameters


def _joins_experts(checkpoint: str) -> bool:
    """Whether Miles sends one adapter for all experts of a layer."""
    try:
        return read_architecture(checkpoint).family == FAMILIES["qwen3_5_moe"]
    except (ValueError, OSError):
        return False  # `common_problems` has said so


def engine_command(launch_command: Callable[..., str], command: Sequence[str], *given: Any, **named: Any) -> str:
    """`replace_sglang`. Raises ValueError for an option that Miles adds by itself and that the server would end for: Miles
    would go on waiting for it."""
    line = replace_sglang(launch_command, command, *given, **named)
    names = [word[2:].partition("=")[0] for word in shlex.split(line) if word.startswith("--")]
    if found := option_problems(dict.fromkeys(names)):
        raise ValueError(f"--rollout-backend megatron: Miles starts its engines with --{'; --'.join(found)}")
    return line
