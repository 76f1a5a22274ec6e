"""Only a dataset position that `train_async.py` has saved one rollout ahead is set back."""

from argparse import Namespace

import pytest

from trainer_hooks.migrations.async_position import groups_drawn_ahead

STOCK = dict(
    rollout_batch_size=2, over_sampling_batch_size=2, n_samples_per_prompt=4, num_rollout=100, prompt_data="prompts.jsonl",
    dynamic_sampling_filter_path=None, partial_rollout=False, colocate=False,
    rollout_function_path="slime.rollout.sglang_rollout.generate_rollout",
)  # fmt: skip


@pytest.mark.parametrize(
    ("options", "drawn", "trained", "expected"),
    [
        pytest.param({}, 20, 20, [], id="train.py"),
        pytest.param({}, 22, 20, [20, 21], id="train_async.py"),
        pytest.param({"over_sampling_batch_size": 3}, 30, 20, [], id="train.py with over-sampling"),
        pytest.param({"over_sampling_batch_size": 3}, 33, 20, [30, 31, 32], id="train_async.py with over-sampling"),
        pytest.param({"rollout_function_path": "own.generate"}, 22, 20, [20, 21], id="a custom function"),
        pytest.param({}, 26, 20, [24, 25], id="after two resumes"),
        pytest.param({}, 26, 26, [], id="a larger batch in the past"),
        pytest.param({"rollout_function_path": "own.generate"}, 40, 20, [], id="a function that draws twice"),
        pytest.param({"num_rollout": 10}, 22, 20, [], id="the last rollout"),
        pytest.param({"dynamic_sampling_filter_path": "own.filter"}, 22, 20, [], id="dynamic sampling"),
        pytest.param({"partial_rollout": True}, 22, 20, [], id="partial rollouts"),
        pytest.param({"colocate": True}, 22, 20, [], id="colocated"),
        pytest.param({"num_trainer_cells": 1}, 22, 20, [], id="cells"),
    ],
)
def test_the_groups_drawn_ahead_after_ten_rollouts(options, drawn, trained, expected):
    checkpoint = {"args": Namespace(**STOCK | options), "opt_param_scheduler": {"num_steps": 4 * trained}}
    position = {"sample_group_index": drawn, "sample_index": 4 * drawn}
    assert groups_drawn_ahead(checkpoint, 9, position) == {group: (4 * group, 4) for group in expected}
