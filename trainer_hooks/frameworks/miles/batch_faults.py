"""The wrong results with which Miles v0.2.1 divides a rollout into steps, and a micro-batch among CP ranks."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.options.inherited_faults import Fault
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings


def _may_have_segments(args: Namespace) -> bool:
    is_custom = args.custom_generate_function_path or args.rollout_function_path not in adapter().rollout_functions
    # Miles refuses such a batch itself with a dynamic size, and a custom conversion decides what an episode is.
    is_counted = not (args.use_dynamic_global_batch_size or args.custom_convert_samples_to_train_data_path)
    return bool(is_custom and is_counted)


def _check_each_rollout(args: Namespace) -> None:
    Settings(args).checks_segments = True


def refuse_split_episodes(args: Namespace, samples: Sequence[Any]) -> None:
    """Raise ConfigError if an episode has several segments, and Miles would divide this rollout into steps by rows."""
    from miles.utils.media_refs import has_media

    episodes = len({sample.index if sample.rollout_id is None else sample.rollout_id for sample in samples})
    has_images = any(
        sample.multimodal_train_inputs is not None
        or (args.multimodal_token_space_processing and has_media(sample.multimodal_inputs))
        for sample in samples
    )
    has_segments = any(sample.rollout_id is not None for sample in samples) and episodes < len(samples)
    if has_segments and (has_images or args.multi_lora or episodes < args.global_batch_size):
        raise ConfigError(
            [f"the rollout has {len(samples)} samples of {episodes} episodes. {SPLIT_EPISODES.refusal()}"]
        )


SPLIT_EPISODES = Fault(
    options="Episodes with several segments, and images, --multi-lora or fewer episodes than --global-batch-size",
    effect="the trainer cuts its steps by rows, so it splits episodes, drops the last rows and scales the loss wrongly",
    upstream="radixark/miles#5705",
    applies=_may_have_segments,
    file="miles/ray/rollout/train_data_conversion.py",
    has="def can_precompute_dp_schedule(",
    correction=_check_each_rollout,
    remedy="return one sample for each episode, or for text lower --global-batch-size",
)


def place_media_on_cp_ranks(args: Namespace) -> None:
    """Count the rows of images and audio from the start of this CP rank's chunk of the packed tokens."""
    from miles.backends.training_utils.parallel import get_parallel_state

    @wrapper_of("miles.backends.megatron_utils.model", "get_batch")
    def with_local_rows(original: Original, *arguments: object, **options: object) -> Any:
        """Put each image's features on the CP rank that has its tokens."""
        batch = original(*arguments, **options)
        first_row = get_parallel_state().cp.rank * batch["tokens"].shape[1]
        inputs = batch.get("multimodal_train_inputs") or {}
        for name in inputs:
            if name.endswith("_positions"):
                inputs[name] = inputs[name] - first_row
        return batch


MEDIA_ROWS = Fault(
    options="--allgather-cp with --context-parallel-size, and images or audio",
    effect="each CP rank puts the features at their rows in the whole micro-batch, although it has only a chunk of that",
    upstream="radixark/miles#5559",
    applies=lambda args: args.allgather_cp and args.qkv_format == "thd" and (view(args).context_parallel_size or 1) > 1,
    file="miles/backends/training_utils/data/rollout.py",
    lacks="allgather_cp_rows",
    correction=f"{__name__}.place_media_on_cp_ranks",
)
