"""Pass the plugin's options through Miles' parser, and reject the Miles options that it does not support."""

from __future__ import annotations

import argparse
import copy
import importlib
import inspect
import logging
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.patches import patched, require
from megatron_rollout.serve.args import option_problems
from trainer_hooks.frameworks.args import (
    common_problems,
    group_problems,
    raise_if,
    setting_problems,
    smallest_cell,
    wants_megatron,
)
from trainer_hooks.frameworks.auth import _uses_miles_router
from trainer_hooks.frameworks.miles.version import has_rollout_manager, is_package
from trainer_hooks.frameworks.servers.process import replace_sglang

logger = logging.getLogger(__name__)

type _ServedModels = Callable[[argparse.Namespace], Sequence[Any]]

#: Unsupported options, each with its error message.
_REFUSED = {
    "rollout_external": "--rollout-external-engine-addrs: these addresses would replace the cells",
    "recompute_logprobs_via_prefill": "--recompute-logprobs-via-prefill: it needs SGLang's kernels; leave it out",
    "check_weight_update_allow_quant_error": "--check-weight-update-allow-quant-error: the servers compare exact checksums; "
    "leave it out, and --check-weight-update-equal with it",
    "use_output_store": "--use-output-store: the servers return all outputs inline; leave it out",
    "rollout_routed_expert_format": "--rollout-routed-expert-format: cells keep experts in bfloat16; leave it out",
}
#: Options that are unsupported if the servers receive a LoRA adapter.
_REFUSED_OF_LORA = {
    "multi_lora": "--multi-lora: a cell serves one adapter; train one at a time",
    "lora_adapter_path": "--lora-adapter-path: servers load adapters only from the trainer; merge this one into "
    "--hf-checkpoint",
    "check_lora_weight_equal": "--check-lora-weight-equal: the servers compute no adapter checksums; leave it out",
}
#: Options of Miles that trainer cells restrict, with the supported values.
_SUPPORTED_IN_CELLS: dict[str, tuple[Any, ...]] = {
    "keep_old_actor": (False,), "multi_lora": (False,), "lora_rank": (0,),
    "enable_witness": (False,), "check_weights": (False,), "rematerialize_param_from_master_weight": (False,),
    "train_backend": ("megatron",), "worker_comm_backend": ("ray",), "update_weight_transfer_mode": ("broadcast",),
    "control_server_port": (0,),
}  # fmt: skip


def read(parse: Callable[[], object]) -> tuple[argparse.Namespace, object]:
    """Call Miles' `parse`. Return a flat namespace of all options, and the value for Miles' script."""
    return _read_with(parse, _translate_ft_components, lambda args: args)


def _read_with[T](
    parse: Callable[[], T],
    prepare: Callable[[argparse.Namespace], None],
    keep: Callable[[argparse.Namespace], argparse.Namespace],
) -> tuple[argparse.Namespace, T]:
    """Call `prepare` before Miles' checks. After them, `keep` returns the namespace that the launcher reads."""
    module = importlib.import_module("miles.utils.arguments")
    given = argparse.Namespace()
    flat = argparse.Namespace()

    def before_checks(args: argparse.Namespace) -> None:
        nonlocal given
        given = copy.copy(args)
        if wants_megatron(args) and args.deterministic:  # Miles sends seeds only with SGLang's flag.
            args.sglang_enable_deterministic_inference = True
        # Miles' own mode would round the logprobs to bfloat16. It is kept where `_REFUSED` has a better error than Miles.
        own_mode = getattr(args, "true_on_policy_mode", False)
        if wants_megatron(args) and own_mode and not getattr(args, "recompute_logprobs_via_prefill", False):
            args.true_on_policy = True
            args.true_on_policy_mode = False
        prepare(args)
        first_check(args)

    def after_checks(args: argparse.Namespace) -> None:
        nonlocal flat
        last_check(args)
        flat = keep(args)
        flat.derived_sglang_options = {
            name.removeprefix("sglang_"): value
            for name, value in vars(args).items()
            if name.startswith("sglang_") and "router" not in name and value != getattr(given, name, None)
        }

    first_check = module.miles_validate_args
    last_check = module.sglang_validate_args
    with (
        patched(module, "miles_validate_args", before_checks, reason="Translate options before Miles validates them."),
        patched(module, "sglang_validate_args", after_checks, reason="Read the SGLang options that Miles has derived."),
    ):
        parsed = parse()
    return flat, parsed


def _translate_ft_components(args: argparse.Namespace) -> None:
    """Translate `--ft-components train` into trainer cells, by default one per model replica."""
    if args.use_fault_tolerance and "train" in (getattr(args, "ft_components", None) or ()):
        args.ft_components = [name for name in args.ft_components if name != "train"]
        if args.num_trainer_cells is None:
            args.num_trainer_cells = args.actor_num_nodes * args.actor_num_gpus_per_node // smallest_cell(args)


def problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option that Megatron rollouts do not support."""
    return _problems_with(args, _served_models)


def _problems_with(args: argparse.Namespace, served_models: _ServedModels) -> list[str]:
    found = common_problems(args)
    if args.update_weight_transfer_mode not in ("broadcast", "broadcast_packed") and not args.colocate:
        found.append(f"--update-weight-transfer-mode {args.update_weight_transfer_mode}: use broadcast")
    for name in ("cluster_backend", "worker_comm_backend"):
        if (value := getattr(args, name, None)) not in (None, "ray"):
            found.append(f"--{name.replace('_', '-')} {value}: the launcher supports only Ray workers; use ray")
    found += [line for name, line in _REFUSED.items() if getattr(args, name, None)]
    masks = hasattr(args, "rollout_sampling_logprobs_mode") and (args.rollout_top_p < 1 or args.rollout_top_k > 0)
    if (masks or getattr(args, "rollout_top_logprobs_num", 0)) and not _uses_miles_router(args):
        logger.warning(
            "sglang-router 0.3.2 drops requests for sampling masks and flat top logprobs; add --use-miles-router"
        )
    if not getattr(args, "lora_train_only", False):
        found += [line for name, line in _REFUSED_OF_LORA.items() if getattr(args, name, None)]
        if getattr(args, "experts_shared_outer_loras", False) and _joins_experts(args.hf_checkpoint):
            hint = "this model's experts are one tensor, which takes no adapter; train without theirs"
            found.append(f"--experts-shared-outer-loras: {hint}")
    if getattr(args, "sglang_pp_size", 1) > 1 and not _counts_stages():
        found.append("--sglang-pp-size: this Miles gives an engine GPUs for one stage; leave it out")
    derived = setting_problems(getattr(args, "derived_sglang_options", {}))
    found += [f"another option lets Miles set --sglang-{line}" for line in derived]
    if getattr(args, "sglang_config", None) or getattr(args, "eval_num_gpus", 0):
        found += _group_problems(args, served_models)
    return list(dict.fromkeys(found))


def check_trainer_cells(args: argparse.Namespace) -> None:
    """Raise ConfigError listing the options that Miles' trainer does not support in cells."""
    problems = [
        f"--{name.replace('_', '-')} {value}: trainer cells do not support this in Miles; leave it out"
        for name, fine in _SUPPORTED_IN_CELLS.items()
        if (value := getattr(args, name, None)) not in (None, *fine)
    ]
    if getattr(args, "indep_dp", False):
        problems.append("--indep-dp: these are Miles' own trainer cells; leave it out")
    if args.offload_train and not (args.colocate or args.debug_train_only):
        problems.append("--offload-train without --colocate: offloaded weights cannot be sent; use --no-offload-train")
    if args.use_critic and is_package():
        same_size = args.critic_num_nodes * args.critic_num_gpus_per_node == args.world_size
        if args.kl_coef or args.colocate or not same_size:
            problems.append("a critic in miles-rl needs as many GPUs as the actor, and no --kl-coef or --colocate")
    on_gpu = getattr(args, "use_precision_aware_optimizer", False) and not args.optimizer_cpu_offload
    if on_gpu and is_package() and args.save and not args.no_save_optim:
        logger.warning("--use-precision-aware-optimizer: miles-rl cannot restart from its state; add --no-save-optim.")
    raise_if(problems, "--num-trainer-cells")


def _group_problems(args: argparse.Namespace, served_models: _ServedModels) -> Iterator[str]:
    """Check the engine groups of --sglang-config and --eval-num-gpus."""
    for model in served_models(args):
        for group in model.server_groups:
            yield from (f"engines of {model.name}: {line}" for line in group_problems(args, group))
            if group.overrides.get("pp_size", 1) > 1 and not _counts_stages():
                yield f"engines of {model.name}: pp_size: this Miles gives an engine GPUs for one stage; leave it out"


def _served_models(args: argparse.Namespace) -> list[Any]:
    from miles.backends.sglang_utils import sglang_config

    if not has_rollout_manager():
        return sglang_config.resolve_sglang_config(args).models
    owner = importlib.import_module("miles.ray.rollout" if is_package() else "miles.ray.rollout.rollout_server")
    models = require(owner, "_resolve_sglang_config", reason="Check the engine groups before they start.")(args).models
    for model in models:
        model.resolve(args)
    return models


def _counts_stages() -> bool:
    """Return whether Miles gives an engine the GPUs of all its pipeline stages."""
    if has_rollout_manager():
        return True
    from miles.backends.sglang_utils.sglang_engine import compute_engine_launch_cmd

    return "pp_size" in inspect.signature(compute_engine_launch_cmd).parameters


def _joins_experts(checkpoint: str) -> bool:
    """Whether Miles sends one adapter for all experts of a layer."""
    try:
        return read_architecture(checkpoint).family == FAMILIES["qwen3_5_moe"]
    except (ValueError, OSError):
        return False  # `common_problems` reports it.


def engine_command(launch_command: Callable[..., str], command: Sequence[str], *given: object, **named: object) -> str:
    """Call `replace_sglang`, and raise ValueError for unsupported flags that Miles has added.

    The server would exit on such a flag, and Miles would keep waiting for it.
    """
    line = replace_sglang(launch_command, command, *given, **named)
    names = [word[2:].partition("=")[0] for word in shlex.split(line) if word.startswith("--")]
    if found := option_problems(dict.fromkeys(names)):
        raise ValueError(f"--rollout-backend megatron: Miles starts its engines with --{'; --'.join(found)}")
    return line
