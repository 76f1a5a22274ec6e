"""The wrong results of Miles v0.2.1, and our corrections of those that have no harmless way around them."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.miles.batch_faults import MEDIA_ROWS, SPLIT_EPISODES
from trainer_hooks.frameworks.miles.routers import DROPPED_FIELDS
from trainer_hooks.frameworks.miles.specs import change_specs
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.options.inherited_faults import (
    PADDED_BUCKETS,
    Fault,
    draft_from_disk,
    has_separate_draft_model,
    weights_without_tis,
)
from trainer_hooks.frameworks.seam.option_view import view

_PROVIDER = "miles.backends.megatron_utils.model_provider"


def sum_value_bias_gradients(args: Namespace) -> None:
    """Let Megatron sum the gradient of the value head's bias over the TP ranks, each of which has a part of the tokens."""

    @wrapper_of(f"{_PROVIDER}.LinearForLastLayer", "__init__")
    def with_marked_bias(original: Original, head: Any, *arguments: object, **options: object) -> None:
        """Sum the gradient of the critic's bias over the TP ranks, as that of its weight."""
        original(head, *arguments, **options)
        if head.bias is not None:
            head.bias.sequence_parallel = head.sequence_parallel


def use_restoring_ranks(args: Namespace) -> None:
    """Make Miles start the train actor of `offloading.py` in place of its own."""

    def restoring(spec: Any) -> object:
        if not spec.worker_class.endswith(".MegatronTrainRayActor"):
            return spec
        return spec.model_copy(update={"worker_class": f"{__package__}.offloading.RestoringRank"})

    change_specs(MilesTargets.create_ranks, restoring, "Restore the weights in each wake-up.")


def count_shared_adapters_once(args: Namespace) -> None:
    """Leave the adapters that every EP rank holds out of the gradient norm, on all of those ranks but the first."""
    from megatron.core import parallel_state

    @wrapper_of("miles.backends.megatron_utils.lora.native.modules.moe", "_mark_expert_param")
    def with_shared_mark(original: Original, parameter: Any, *arguments: object) -> object:
        """Count the adapter that the experts share once in the gradient norm."""
        if getattr(parameter, "_lora_grad_sum_group", None) == "ep":
            parameter.shared = parallel_state.get_expert_model_parallel_rank() > 0
        return original(parameter, *arguments)


def pass_on_per_token_loss(args: Namespace) -> None:
    """Give a LoRA model of the bridge --calculate-per-token-loss, as Miles gives it to every other model."""

    @wrapper_of("miles.backends.megatron_utils.lora.bridge", "apply_precision_args")
    def with_per_token_loss(original: Original, provider: Any, *arguments: object) -> None:
        """Divide a LoRA model's loss by all tokens of a step."""
        provider.calculate_per_token_loss = True
        original(provider, *arguments)


def _updated_servers(args: Namespace) -> list[dict[str, Any]]:
    """Return SGLang's options for each group of servers that gets the trainer's weights."""
    groups = (group for model in args.sglang.models if model.update_weights for group in model.server_groups)
    return [args.sglang.base_args | group.overrides for group in groups if group.worker_type.value != "placeholder"]


def _speculates_inexactly(server: dict[str, Any]) -> bool:
    """Return whether Miles would refuse the server's speculation for score centering, if it were on the command line."""
    thresholds = {server["speculative_accept_threshold_single"], server["speculative_accept_threshold_acc"]}
    algorithm = server["speculative_algorithm"]
    return bool(algorithm) and (algorithm.upper() != "DFLASH" or thresholds != {1.0})


VALUE_BIAS = Fault(
    options="--advantage-estimator ppo with --sequence-parallel",
    effect="each TP rank trains the value head's bias on its own part of the tokens, so the ranks' values drift apart",
    upstream="None; slime has the correction",
    applies=lambda args: args.use_critic and args.train_backend == "megatron" and view(args)["sequence_parallel"],
    file=f"{_PROVIDER.replace('.', '/')}.py",
    lacks="bias.sequence_parallel",
    correction=f"{__name__}.sum_value_bias_gradients",
)
FAULTS = (
    weights_without_tis("miles/backends/training_utils/loss/hub/corrections.py", "or use a function of your own"),
    VALUE_BIAS,
    Fault(
        options="--offload-train, which --colocate and a critic imply",
        effect="the actor's weights are undefined when it wakes up for anything but a step with advantages, such as a "
        "save beside a critic or an evaluation's export",
        upstream="None; slime restores them",
        applies=lambda args: args.train_backend == "megatron" and args.offload_train,
        file="miles/utils/arguments.py",
        has="disable_param_buffers_cpu_backup = True",
        correction=use_restoring_ranks,
    ),
    Fault(
        options="--colocate with more GPUs for the servers than for the trainer",
        effect="the servers on the further GPUs get the weights without a pause, a cache flush or the new version",
        upstream="None",
        applies=lambda args: (
            args.colocate and (args.rollout_num_gpus or 0) > args.actor_num_nodes * args.actor_num_gpus_per_node
        ),
        file="miles/backends/training_utils/weight_update/protocols/cuda_ipc.py",
        has="self.rollout_engines = rollout_engines[:colocate_engine_nums]",
        correction=f"{__package__}.broadcast.reach_remote_servers",
    ),
    PADDED_BUCKETS,
    SPLIT_EPISODES,
    MEDIA_ROWS,
    Fault(
        options="--lora-rank with --expert-model-parallel-size, without the bridge",
        effect="the gradient norm counts the adapters that all experts share once per EP rank, so it clips too strongly",
        upstream="radixark/miles#5803",
        applies=lambda args: (
            args.lora_rank
            and (view(args).expert_model_parallel_size or 1) > 1
            and view(args).megatron_to_hf_mode == "raw"
        ),
        file="miles/backends/megatron_utils/lora/native/modules/moe.py",
        lacks="parameter.shared",
        correction=f"{__name__}.count_shared_adapters_once",
    ),
    Fault(
        options="--lora-rank with --calculate-per-token-loss, through the bridge",
        effect="the loss is averaged over micro-batches instead of tokens, so it depends on how the samples are packed",
        upstream="None",
        applies=lambda args: (
            args.lora_rank and view(args)["calculate_per_token_loss"] and view(args).megatron_to_hf_mode == "bridge"
        ),
        file="miles/backends/megatron_utils/lora/bridge.py",
        lacks="calculate_per_token_loss",
        correction=f"{__name__}.pass_on_per_token_loss",
    ),
    Fault(
        options="--loss-type score_centering with speculative decoding in --sglang-config",
        effect="nothing checks that those servers return the probabilities with which they have sampled",
        upstream="radixark/miles#5596",
        applies=lambda args: (
            args.loss_type == "score_centering" and any(map(_speculates_inexactly, _updated_servers(args)))
        ),
        file="miles/utils/score_centering.py",
        has="= args.sglang_speculative_algorithm",
        remedy="use DFLASH with acceptance thresholds of 1, or no speculation",
    ),
    draft_from_disk(
        "--update-weight-transfer-mode disk-delta",
        lambda args: (
            args.update_weight_transfer_mode == "disk-delta"
            and any(has_separate_draft_model(args, server) for server in _updated_servers(args))
        ),
        "miles/backends/sglang_utils/sglang_api_client.py",
        "use broadcast",
    ),
    *DROPPED_FIELDS,
)
