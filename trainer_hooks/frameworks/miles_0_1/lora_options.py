"""Validate the LoRA options of a Miles run, and tell its ranks where to find the base model and the adapter."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of, tracked, tracks_adapters
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.initial_weights import initial_load
from trainer_hooks.frameworks.checkpoints.refusals import choices
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.settings import Settings

logger = logging.getLogger(__name__)

#: The options with which Miles loads the base model. A restart changes them to select the adapter's checkpoint.
_BASE_OPTIONS = ("load", "ckpt_step", "finetune", "no_load_optim", "no_load_rng")


def separate_base_model(args: Namespace, given_load: str | None) -> None:
    """Store the options that load the base model, so that --load can name an earlier run's adapter checkpoints.

    Call this after Miles' validation, which replaces a --load (`given_load`) that holds no whole model with --ref-load
    or --hf-checkpoint.
    """
    base = {name: getattr(args, name) for name in _BASE_OPTIONS}
    if tracks_adapters(given_load) and not (args.finetune and view(args).lora_adapter_path):
        base["ckpt_step"] = None
        if (load := initial_load()) and not tracks_adapters(
            load
        ):  # The run began with it while `given_load` was empty.
            base["load"] = load
        args.load = given_load
        args.start_rollout_id = None
    Settings(args).base_model_options = base


def adapter_checkpoint(args: Namespace) -> tuple[int, Path] | None:
    """Return the rollout and the path of the adapter's checkpoint that a run in cells continues from, if any."""
    rollout = loaded_rollout(args)
    if rollout is None or not tracks_adapters(args.load):
        return None
    return rollout, path_of(args.load, rollout)


def rollout_problems(args: Namespace) -> list[str]:
    """Return one message for each reason why Miles could not send an adapter to Megatron servers."""
    options = view(args)
    if options.multi_lora or options["lora_train_only"]:  # The former has its own rule.
        return []
    problems = [*_path_problems(args), *_update_problems(args)]
    sends_nothing = options.debug_rollout_only or options.debug_skip_weight_update
    if options.lora_adapter_path and sends_nothing:
        problems.append("--lora-adapter-path: servers get it only in a weight update, which a --debug option turns off")
    return problems


def cell_problems(args: Namespace) -> list[str]:
    """Return one message for each reason why trainer cells could not train, send or resume an adapter."""
    options = view(args)
    if options.multi_lora:
        return []
    if not options.lora_rank:
        return [*_path_problems(args), *_checkpoint_problems(args)]
    if options.use_critic:
        return [
            "--lora-rank: trainer cells cannot resume a critic beside an adapter; use another --advantage-estimator"
        ]
    if args.megatron_to_hf_mode != "bridge":
        return ["--lora-rank: Miles adds its adapters through megatron-bridge; add --megatron-to-hf-mode bridge"]
    problems = [*_path_problems(args), *_checkpoint_problems(args)]
    sends = not (args.debug_train_only or options["lora_train_only"])
    if sends:
        problems += _update_problems(args)
    may_have_stages = args.colocate or not sends  # Otherwise `_update_problems` has already rejected pipeline stages.
    if may_have_stages and args.num_trainer_cells > 1 and args.pipeline_model_parallel_size > 1:
        problems.append(
            "--pipeline-model-parallel-size: Miles names an adapter's files by rank, and cells number their stages "
            "differently; use 1, or --num-trainer-cells 1"
        )
    base = Settings(args).base_model_options or {}
    if args.ref_update_interval and args.ref_load and base.get("load") != args.ref_load:
        problems.append(
            "--ref-update-interval: heals copy only the adapter, so --ref-load must be the base model in --load"
        )
    if args.save and Path(args.save, TRACKER).exists():
        problems.append(
            f"--save {args.save} holds checkpoints of a whole model; give the adapter's their own directory"
        )
    return problems


def warn_about_per_token_loss(args: Namespace) -> None:
    """Warn that trainer cells apply --calculate-per-token-loss to a LoRA model, whereas Miles alone ignores it."""
    if view(args).lora_rank and args.calculate_per_token_loss:
        logger.warning(
            "Miles alone ignores --calculate-per-token-loss for a LoRA model, and averages over micro-batches. Trainer "
            "cells divide by all tokens of a step, so that neither packing nor a failure changes it."
        )


def _path_problems(args: Namespace) -> Iterator[str]:
    """Yield the problems with --lora-adapter-path. Miles would only warn about them, and train a new adapter."""
    path = view(args).lora_adapter_path
    if not path:
        return
    if not args.lora_rank:
        yield "--lora-adapter-path: Miles does not read the adapter's shape; add its --lora-rank and --target-modules"
    elif args.megatron_to_hf_mode == "bridge" and not any(Path(path).glob("adapter_megatron_*.pt")):
        yield f"--lora-adapter-path {path} has no adapter_megatron_*.pt; name a folder that Miles saved, SAVE/iter_N/adapter"


def _update_problems(args: Namespace) -> Iterator[str]:
    if not view(args).lora_rank:
        return
    if args.colocate:
        trainer_gpus = args.actor_num_nodes * args.actor_num_gpus_per_node
        if args.rollout_num_gpus > trainer_gpus:
            yield (
                f"--rollout-num-gpus {args.rollout_num_gpus}: with --colocate, Miles sends an adapter only to servers on "
                f"the trainer's {trainer_gpus} GPUs; lower it, or leave --colocate out"
            )
        return
    if args.pipeline_model_parallel_size > 1:
        yield "--pipeline-model-parallel-size: Miles broadcasts an adapter from one stage only; use 1, or --colocate"
    if args.check_weight_update_equal:
        yield "--check-weight-update-equal: it erases the base weights, which Miles does not send with LoRA; leave it out"


def _checkpoint_problems(args: Namespace) -> Iterator[str]:
    if view(args).finetune and tracks_adapters(args.load):
        latest = path_of(args.load, tracked(args.load) or 0) / "adapter"
        yield f"--finetune would discard the adapter in --load {args.load}; replace both by --lora-adapter-path {latest}"
    selected = adapter_checkpoint(args)
    if selected is None:
        return
    _, checkpoint = selected
    try:
        saved = adapters.read_manifest(checkpoint)["layout"]
    except (OSError, ValueError) as error:
        yield f"{checkpoint} cannot be loaded ({error}); restore it, or use an earlier one. {choices(args, args.load)}"
        return
    current = adapters.layout_of(args, args.actor_num_nodes * args.actor_num_gpus_per_node // args.num_trainer_cells)
    if changed := [f"{name} {saved[name]}, not {current[name]}" for name in saved if saved[name] != current[name]]:
        trained = f"the adapter in {checkpoint} was trained with {'; '.join(changed)}"
        yield f"{trained}; resume with the same. {choices(args, args.load)}"
