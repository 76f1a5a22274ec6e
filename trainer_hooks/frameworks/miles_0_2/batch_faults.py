"""The wrong result with which Miles v0.2.1 divides a micro-batch among CP ranks."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.inherited_faults import Fault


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
