"""Recognize a dataset position that `train_async.py` of slime v0.3.1 or Miles v0.1.0 has saved without trainer cells.

That script saved the position after the next rollout had drawn its prompts. A checkpoint does not name its script, so
this compares the groups that were drawn with those that its rollouts needed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def groups_drawn_ahead(
    checkpoint: Mapping[str, Any], rollout: int, position: Mapping[str, Any]
) -> dict[int, tuple[int, int]]:
    """Return the first sample's index and the size of each group that the next rollout had drawn, by group index.

    `checkpoint` is the part of the checkpoint of `rollout` that is not sharded. The result is empty wherever the numbers
    could have another cause, such as dynamic sampling.
    """
    saved = checkpoint["args"]
    # Trainer cells save the position early, and train_async.py cannot run colocated.
    is_current = getattr(saved, "num_trainer_cells", None) or saved.colocate or rollout + 1 == saved.num_rollout
    if is_current or saved.dynamic_sampling_filter_path or saved.partial_rollout or not saved.prompt_data:
        return {}
    if getattr(saved, "fully_async", False):  # Its groups finish in any order.
        return {}
    draw, size, end = saved.over_sampling_batch_size, saved.n_samples_per_prompt, position["sample_group_index"]
    surplus, rest = divmod(end - (rollout + 1) * draw, draw)
    # Each earlier resume has skipped one draw. A larger batch in the past or a custom function could also explain that.
    trained_samples = checkpoint.get("opt_param_scheduler", {}).get("num_steps")
    has_kept_batch_size = trained_samples == (rollout + 1) * saved.rollout_batch_size * size
    draws_once = saved.rollout_function_path.endswith(
        (".rollout.sglang_rollout.generate_rollout", ".rollout.sft_rollout.generate_rollout", ".InferenceRolloutFn")
    )
    if rest or not (surplus == 1 or (surplus > 1 and has_kept_batch_size and draws_once)):
        return {}
    return {group: (position["sample_index"] - (end - group) * size, size) for group in range(end - draw, end)}
