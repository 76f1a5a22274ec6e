"""In a train actor, omit a lean rollout's idle reference pass, and rename the means of any rollout that omits samples."""

from __future__ import annotations

from argparse import Namespace
from contextlib import ExitStack
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.batches.cell_data import CellData, Skipped
from trainer_hooks.frameworks.options.lean_steps import Work, is_lean, needs_of, omitted
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import expose_to_patches
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.samples.zero_advantages import named_of_trained


def install(args: Namespace) -> None:
    """Patch the framework's train actor in this process. A complete rollout runs the framework's code unchanged."""
    targets = adapter().targets
    methods = targets.train_actor, targets.switch_model, targets.compute_log_prob
    expose_to_patches(targets.train_actor.owner, [method.name for method in methods])
    omits_reference = args.lean_steps and Work.REFERENCE in omitted(needs_of(args))
    # Without cells, the framework's driver names its first rollout, or else learns it from these processes.
    first_rollout_id = view(args).start_rollout_id
    if first_rollout_id is not None and view(args).use_critic:
        first_rollout_id = max(first_rollout_id, view(args).num_critic_only_steps)

    @targets.train_actor.wrapper()
    def train_lean(original: Original, rank: Any, rollout_id: int, *rest: object, **options: object) -> Any:
        """Omit a reference pass that only gives metrics, in nine of ten rollouts."""
        nonlocal first_rollout_id
        if first_rollout_id is None:
            first_rollout_id = rollout_id
        shard: CellData | None = rank.data if hasattr(rank, "train_cell") else None
        with ExitStack() as lean:
            if omits_reference and (shard.is_lean if shard else is_lean(rollout_id, first_rollout_id)):
                _omit_reference(rank.args, lean)
            if shard and shard.skipped:
                _rename_means(rank, shard.skipped, lean)
            return original(rank, rollout_id, *rest, **options)


def _omit_reference(args: Namespace, until: ExitStack) -> None:
    """Omit the reference pass and its metric. The reference weights stay, and --ref-update-interval updates them."""
    until.callback(vars(args).update, use_kl_loss=view(args).use_kl_loss)
    vars(args).update(use_kl_loss=False)  # A framework may have frozen its options.

    @adapter().targets.switch_model.wrapper(until)
    def switch_except_to_reference(original: Original, rank: object, target_tag: str) -> None:
        """Do not load the reference weights in a lean rollout."""
        if target_tag != "ref":
            original(rank, target_tag)

    @adapter().targets.compute_log_prob.wrapper(until)
    def compute_except_reference(original: Original, *arguments: object, **options: object) -> Any:
        """Do not run the reference model in a lean rollout."""
        return {} if options.get("store_prefix") == "ref_" else original(*arguments, **options)


def _rename_means(rank: Any, skipped: Skipped, until: ExitStack) -> None:
    """Rename the steps' metrics. This is the outermost patch, so it also sees those that other patches add."""

    @adapter().targets.train_one_step.wrapper(until)
    def step_with_renamed_means(original: Original, *arguments: object, **options: object) -> Any:
        """Give the metrics of only the trained samples their own names."""
        metrics, *rest = original(*arguments, **options)
        return named_of_trained(metrics, skipped.trained_shares[rank.step[1]]), *rest
