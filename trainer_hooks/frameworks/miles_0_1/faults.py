"""The wrong results of Miles v0.1.0, and our corrections of those that have no harmless way around them."""

from __future__ import annotations

import importlib
from argparse import Namespace
from contextlib import ExitStack
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.checkpoints.directories import is_same_directory, tracked
from trainer_hooks.frameworks.miles_0_1.targets import ManagerTargets
from trainer_hooks.frameworks.miles_0_2.faults import VALUE_BIAS
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.inherited_faults import (
    Fault,
    experts_without_ep,
    grades_without_box,
    weights_without_tis,
)
from trainer_hooks.frameworks.trainer_protocols import Batch

_UPGRADE = "use Miles v0.2.1"
_MODEL = "miles/backends/megatron_utils/model.py"
_RESUME = f"add --run-dir DIR, or {_UPGRADE}"


def log_true_difference(args: Namespace) -> None:
    """Compare the trainer's logprobs with the rollout's in the two metrics that would compare the latter with themselves."""
    import torch

    losses = importlib.import_module("miles.backends.training_utils.loss_hub.losses")

    @wrapper_of(losses, "policy_loss_function", params=("args", "batch", "logits", "sum_of_sample_mean"))
    def with_true_difference(original: Original, args: Namespace, batch: Batch, logits: object, mean: Any) -> Any:
        """Log the difference between the trainer's and the rollout's logprobs with --use-rollout-logprobs."""
        current: list[torch.Tensor] = []

        def keep_logprobs(compute: Original, *arguments: object, **options: object) -> Any:
            """Keep the logprobs of the training pass."""
            columns = compute(*arguments, **options)
            current[:] = columns["log_probs"]
            return columns

        with ExitStack() as patches:
            wrapper_of(losses, "get_log_probs_and_entropy", until=patches)(keep_logprobs)
            loss, metrics = original(args, batch, logits, mean)
        trained, sampled = torch.cat(batch.get("log_probs") or current).detach(), torch.cat(batch["rollout_log_probs"])
        differences = {
            "train_rollout_logprob_abs_diff": (trained - sampled).abs(),
            "train_rollout_kl": losses.compute_approx_kl(sampled, trained, kl_loss_type="low_var_kl"),
        }
        return loss, metrics | {name: mean(values.nan_to_num(0, 0, 0)) for name, values in differences.items()}


def freeze_router_biases(args: Namespace) -> None:
    """Keep the MoE routers' biases at those of the base model, which the servers use."""
    from megatron.core.utils import get_model_config

    @ManagerTargets.setup_model.wrapper()
    def setup_with_frozen_biases(original: Original, *arguments: object, **options: object) -> Any:
        """Keep a LoRA run's router biases fixed, because an adapter does not carry them."""
        built = original(*arguments, **options)
        for chunk in built[0]:
            get_model_config(chunk).moe_router_bias_update_rate = 0.0
        return built


def _resumes_without_cells(args: Namespace) -> bool:
    is_megatron_alone = args.train_backend == "megatron" and args.num_trainer_cells is None
    return is_megatron_alone and not args.finetune and tracked(args.load) is not None


def _advances_schedule_twice(args: Namespace) -> bool:
    if not (_resumes_without_cells(args) and tracked(args.load)):
        return False
    warms_up = args.lr_warmup_iters or args.lr_warmup_fraction
    varies = warms_up or {args.lr_decay_style, args.weight_decay_incr_style} != {"constant"}
    is_restored = not (args.no_load_optim or args.use_checkpoint_opt_param_scheduler)
    return bool(varies and is_restored)


def _replays_batched_rows(args: Namespace) -> bool:
    is_batched = args.use_dynamic_batch_size or args.micro_batch_size > 1
    return bool(args.use_rollout_routing_replay and args.qkv_format == "bshd" and is_batched)


FAULTS = (
    weights_without_tis("miles/backends/training_utils/loss_hub/corrections.py", "or use a function of your own"),
    grades_without_box("miles/rollout/rm_hub/__init__.py", f"leave out the prefix boxed_, or {_UPGRADE}"),
    VALUE_BIAS,
    experts_without_ep(_UPGRADE),
    Fault(
        options="--use-rollout-logprobs",
        effect="the difference between the trainer's and the rollout's logprobs is logged as 0",
        upstream="radixark/miles#3655",
        applies=lambda args: args.use_rollout_logprobs and args.train_backend == "megatron",
        file="miles/backends/training_utils/loss_hub/losses.py",
        has="train_scored_log_probs = old_log_probs",
        correction=f"{__name__}.log_true_difference",
    ),
    Fault(
        options="--lora-rank with an MoE model",
        effect="the trainer's router biases can move, and the adapter does not carry them to the servers",
        upstream="radixark/miles#4709",
        applies=lambda args: args.lora_rank and args.train_backend == "megatron",
        file=_MODEL,
        lacks="freeze_router_expert_bias",
        correction=f"{__name__}.freeze_router_biases",
    ),
    Fault(
        options="The --spec of GLM-5",
        effect="the trainer's indexer gets queries without their RMSNorm, so it chooses other keys than the servers",
        upstream="radixark/miles#3715",
        applies=lambda args: (
            "miles_plugins.models.glm5.glm5" in (view(args).spec or ()) and not args.use_rollout_indexer_replay
        ),
        file="miles_plugins/models/glm5/glm5.py",
        lacks="rms_norm(q_compressed",
        remedy=f"{_UPGRADE}, or --use-rollout-indexer-replay",
    ),
    Fault(
        options="--use-rollout-routing-replay with --qkv-format bshd",
        effect="the tokens of a micro-batch with several samples get each other's experts",
        upstream="radixark/miles#3146",
        applies=_replays_batched_rows,
        file="miles/backends/megatron_utils/actor.py",
        lacks="sequence_first",
        remedy=f"{_UPGRADE}, or --micro-batch-size 1",
    ),
    Fault(
        options="A resume without trainer cells",
        effect="the learning rate schedule advances twice",
        upstream="radixark/miles#4530",
        applies=_advances_schedule_twice,
        file=_MODEL,
        lacks="scheduler_restored",
        remedy=f"add --use-checkpoint-opt_param-scheduler, {_RESUME}",
    ),
    Fault(
        options="A resume with --megatron-to-hf-mode bridge, without trainer cells",
        effect="the run goes back to rollout 0, and overwrites its checkpoints",
        upstream="radixark/miles#2682",
        applies=lambda args: (
            args.megatron_to_hf_mode == "bridge"
            and _resumes_without_cells(args)
            and is_same_directory(args.load, args.save)
        ),
        file="miles/utils/arguments.py",
        has="args.hf_checkpoint\n        args.start_rollout_id = 0",
        remedy=_RESUME,
    ),
)
