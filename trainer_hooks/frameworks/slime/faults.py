"""The wrong results of slime v0.4.0 and its main."""

from __future__ import annotations

from argparse import Namespace

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.options.inherited_faults import (
    PADDED_BUCKETS,
    Fault,
    draft_from_disk,
    weights_without_tis,
)
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.framework_classes import tie_to_driver
from trainer_hooks.frameworks.slime.rollouts.aborted_episodes import retry_in_manager
from trainer_hooks.frameworks.slime.servers.draft_model import has_draft_model
from trainer_hooks.frameworks.slime.targets import SlimeTargets

LOSS = "slime/backends/megatron_utils/loss.py"
_BATCHES = "slime/data/batch_builder.py"
#: The rewards whose graders look for the box, or for another marker, in what the prefix `boxed_` has left of a response.
_GRADED_WITHOUT_BOX = ("boxed_math", "boxed_deepscaler", "boxed_gemma_math", "boxed_dapo")


def _normalizes_rewards(args: Namespace) -> bool:
    has_groups = args.advantage_estimator in ("grpo", "gspo", "cispo", "reinforce_plus_plus_baseline")
    is_custom = args.custom_reward_post_process_path or args.custom_convert_samples_to_train_data_path
    return bool(has_groups and args.rewards_normalization and not is_custom)


def _normalize_by_prompt(args: Namespace) -> None:
    args.custom_reward_post_process_path = "trainer_hooks.frameworks.slime.rollouts.rewards.normalize_by_prompt"


def _start_new_manager(args: Namespace) -> None:
    @SlimeTargets.attach_manager.wrapper()
    def attach_new_manager(original: Original, startup: object) -> None:
        """Start a new rollout manager, unless slime's recovery needs the one that a failed launch has left."""
        if not SlimeTargets.recovery_enabled.get()(args):
            tie_to_driver(SlimeTargets.manager.get())
        original(startup)


def load_exact_router_biases(args: Namespace) -> None:
    """Keep the routers' biases in float32 from the start, because slime copies a Hugging Face model into them directly."""
    from trainer_hooks.frameworks.rank.process import keep_router_biases_in_float32

    keep_router_biases_in_float32()


FAULTS = (
    weights_without_tis(LOSS, "or use slime's main"),
    Fault(
        options="--rm-type boxed_math, boxed_deepscaler or boxed_dapo",
        effect="the box is removed before the grader looks for the answer, so right answers count as wrong",
        upstream="radixark/miles#4443",
        applies=lambda args: view(args).rm_type in _GRADED_WITHOUT_BOX and not view(args).custom_rm_path,
        file="slime/rollout/rm_hub/__init__.py",
        has='"boxed_"):\n        response = ',
        remedy="leave out the prefix boxed_",
    ),
    Fault(
        options="--advantage-estimator ppo with a vision model",
        effect="the critic's value head is attached to a wrapper that never calls it",
        upstream="THUDM/slime#2450",
        applies=lambda args: args.use_critic and "slime_plugins.models.qwen3_5_vl" in (view(args).spec or ()),
        file="slime/backends/megatron_utils/model_provider.py",
        lacks='"language_model"',
        remedy="use slime's main, or an estimator without a critic",
    ),
    Fault(
        options="Episodes with several segments, or groups of different sizes",
        effect="all rewards of the rollout are normalized as one group, which favors easy prompts",
        upstream="THUDM/slime#2457",
        applies=_normalizes_rewards,
        file=_BATCHES,
        has="rewards.view(-1, rewards.shape[-1])",
        correction=_normalize_by_prompt,
    ),
    Fault(
        options="In slime's main, segments of one episode with different rewards",
        effect="the run ends at its first rollout, also in slime's own example multi_agent",
        upstream="None",
        applies=_normalizes_rewards,
        file=_BATCHES,
        has="must share a prompt group and outcome reward",
        correction=_normalize_by_prompt,
    ),
    Fault(
        options="Fully asynchronous rollouts whose episodes have segments",
        effect="a segment that a weight update has aborted is trained as if it had ended",
        upstream="THUDM/slime#2474",
        applies=lambda args: "fully_async" in str(args.rollout_function_path) and args.custom_generate_function_path,
        file="slime/rollout/fully_async_rollout.py",
        has='getattr(s, "status", None) == Sample.Status.ABORTED for s in result',
        correction=retry_in_manager,
    ),
    Fault(
        options="--moe-router-enable-expert-bias with a Hugging Face model to load",
        effect="the routers' biases are rounded to 16 bits, which changes the choice of experts",
        upstream="THUDM/slime#2478",
        applies=lambda args: view(args)["moe_router_enable_expert_bias"],
        file="slime/backends/megatron_utils/hf_to_megatron/common.py",
        lacks="expert_bias",
        correction=f"{__name__}.load_exact_router_biases",
    ),
    Fault(
        options="Running a failed command again in the same Ray cluster, without cells",
        effect="the old rollout manager keeps its dataset position, so the prompts since the checkpoint are skipped",
        upstream="None",
        applies=lambda args: args.num_trainer_cells is None,
        file="slime/ray/placement_group.py",
        has="def _attach_rollout_manager(startup):",
        correction=_start_new_manager,
    ),
    PADDED_BUCKETS,
    draft_from_disk(
        "--update-weight-transport disk",
        lambda args: args.update_weight_transport == "disk" and has_draft_model(args),
        "slime/backends/sglang_utils/sglang_engine.py",
        "use nccl",
    ),
    Fault(
        options="--use-checkpoint-opt_param-scheduler with a new --lr or --min-lr",
        effect="the resume fails, because Megatron looks for saved parameter groups that have the new rates",
        upstream="None",
        applies=lambda args: view(args).use_checkpoint_opt_param_scheduler,
        file="megatron/core/optimizer/optimizer.py",
        has="*_param_group_override_keys()",
        correction="trainer_hooks.frameworks.checkpoints.optimizer_options.load_saved_rates",
    ),
)
