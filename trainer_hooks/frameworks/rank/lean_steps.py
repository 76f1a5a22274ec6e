"""In a train actor, omit a lean rollout's idle forward passes, and rename the means of any rollout that omits samples."""

from __future__ import annotations

import importlib
from argparse import Namespace
from contextlib import ExitStack
from types import ModuleType
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.cell_data import CellData, Skipped
from trainer_hooks.frameworks.init_hooks import expose_to_patches
from trainer_hooks.frameworks.options.lean_steps import Work, is_lean, needs_of, omitted
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.frameworks.trainer_protocols import Batch
from trainer_hooks.samples.zero_advantages import named_of_trained

_PATCHED_METHODS = ("train_actor", "_train_actor", "_switch_model", "compute_log_prob", "_compute_log_prob")
#: Miles' metrics that compare the old logprobs with those of the training pass.
_OF_BOTH_PASSES = ("ppo_kl", "pg_clipfrac", "ess_ratio", "ois", "opsm_clipfrac")


def install(args: Namespace) -> None:
    """Patch the framework's train actor in this process. A complete rollout runs the framework's code unchanged."""
    framework = Settings(args).framework
    actor = importlib.import_module(f"{framework}.backends.megatron_utils.actor")
    model = importlib.import_module(f"{framework}.backends.megatron_utils.model")
    expose_to_patches(actor.MegatronTrainRayActor, _PATCHED_METHODS)
    omitted_work = omitted(needs_of(framework, args)) if args.lean_steps else []
    # Without cells, the framework's driver names its first rollout, or else learns it from these processes.
    first_rollout_id = args.start_rollout_id
    if first_rollout_id is not None and option(args, "use_critic"):
        first_rollout_id = max(first_rollout_id, args.num_critic_only_steps)

    @wrapper_of(actor.MegatronTrainRayActor, ("train_actor", "_train_actor"), params=("rollout_id", "rollout_data"))
    def train_lean(original: Original, rank: Any, rollout_id: int, *rest: object, **options: object) -> Any:
        """Omit the passes that only give metrics, in nine of ten rollouts."""
        nonlocal first_rollout_id
        if first_rollout_id is None:
            first_rollout_id = rollout_id
        shard: CellData | None = rank.data if hasattr(rank, "train_cell") else None
        with ExitStack() as lean:
            if shard.is_lean if shard else is_lean(rollout_id, first_rollout_id):
                if Work.REFERENCE in omitted_work:
                    _omit_reference(actor, rank.args, lean)
                if Work.OLD_LOGPROBS in omitted_work:
                    _omit_old_logprobs(actor, model, rank.args, lean)
            if shard and shard.skipped:
                _rename_means(model, rank, shard.skipped, lean)
            return original(rank, rollout_id, *rest, **options)


def _omit_reference(actor: ModuleType, args: Namespace, until: ExitStack) -> None:
    """Omit the reference pass and its metric. The reference weights stay, and --ref-update-interval updates them."""
    until.callback(setattr, args, "use_kl_loss", args.use_kl_loss)
    args.use_kl_loss = False

    @wrapper_of(actor.MegatronTrainRayActor, "_switch_model", params=("target_tag",), until=until)
    def switch_except_to_reference(original: Original, rank: object, target_tag: str) -> None:
        """Do not load the reference weights in a lean rollout."""
        if target_tag != "ref":
            original(rank, target_tag)

    @wrapper_of(
        actor.MegatronTrainRayActor, ("compute_log_prob", "_compute_log_prob"), params=("store_prefix",), until=until
    )
    def compute_except_reference(original: Original, *arguments: object, **options: object) -> Any:
        """Do not run the reference model in a lean rollout."""
        return {} if options.get("store_prefix") == "ref_" else original(*arguments, **options)


def _omit_old_logprobs(actor: ModuleType, model: ModuleType, args: Namespace, until: ExitStack) -> None:
    """Turn on Miles' --skip-actor-forward-only, if the rollout meets its conditions, which Miles would assert."""
    until.callback(setattr, args, "skip_actor_forward_only", False)

    @wrapper_of(actor, "get_data_iterator", until=until)
    def reuse_in_one_step(original: Original, options: Namespace, chunks: object, rollout_data: Batch) -> Any:
        """Reuse the training pass's logprobs in a lean rollout with one step."""
        iterators, micro_batches = original(options, chunks, rollout_data)
        args.skip_actor_forward_only = len(micro_batches) == 1 and rollout_data.get("log_probs") is None
        return iterators, micro_batches

    @wrapper_of(model, "train_one_step", until=until)
    def step_without_constants(original: Original, *arguments: object, **options: object) -> Any:
        """Leave out the metrics that would compare the training pass with itself."""
        metrics, *rest = original(*arguments, **options)
        if args.skip_actor_forward_only and not args.use_rollout_logprobs:
            metrics = {name: value for name, value in metrics.items() if name not in _OF_BOTH_PASSES}
        return metrics, *rest


def _rename_means(model: ModuleType, rank: Any, skipped: Skipped, until: ExitStack) -> None:
    """Rename the steps' metrics. This is the outermost patch, so it also sees those that other patches add."""

    @wrapper_of(model, "train_one_step", until=until)
    def step_with_renamed_means(original: Original, *arguments: object, **options: object) -> Any:
        """Give the metrics of only the trained samples their own names."""
        metrics, *rest = original(*arguments, **options)
        return named_of_trained(metrics, skipped.trained_shares[rank.step[1]]), *rest
