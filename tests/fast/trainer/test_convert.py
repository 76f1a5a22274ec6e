"""Conversion of samples to a batch, including edge cases and custom attributes."""

from __future__ import annotations

import argparse
import math
from typing import Any

import pytest

from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.rollout import compact, convert_samples_to_train_data, optimizer_steps, rollout_metrics

ARGS = argparse.Namespace(
    advantage_estimator="grpo",
    disable_grpo_std_normalization=False,
    use_dynamic_global_batch_size=False,
    global_batch_size=None,
    num_steps_per_rollout=1,
    calculate_per_token_loss=False,
    use_rollout_routing_replay=False,
)


def sample(index: int, group: int, response: int, reward: float, **fields: Any) -> Sample:
    made = Sample(index=index, group_index=group, tokens=[1, 2, *[3] * response], response_length=response)
    made.reward, made.rollout_log_probs = reward, [-0.5] * response
    made.status = fields.pop("status", Sample.Status.COMPLETED)
    for name, value in fields.items():
        setattr(made, name, value)
    return made


def test_degenerate_groups_and_empty_responses_are_handled_and_counted() -> None:
    data = convert_samples_to_train_data(
        ARGS,
        [
            sample(0, 0, 2, 1.0),
            sample(1, 0, 2, 1.0),  # This group has equal rewards.
            sample(2, 1, 3, 1.0),  # This group has one sample.
            sample(3, 2, 0, 0.0),  # This response is empty.
            sample(4, 2, 1, 1.0),  # This response is only EOS.
            sample(5, 2, 4, 0.0, status=Sample.Status.TRUNCATED),
        ],
    )
    assert data["rewards"][:3] == [0.0, 0.0, 0.0]
    assert all(math.isfinite(r) for r in data["rewards"])
    assert data["rewards"][4] > 0 > data["rewards"][5]
    metrics = rollout_metrics(data)
    assert metrics["rollout/groups_without_signal"] == 1
    assert metrics["rollout/groups_of_one"] == 1
    assert metrics["rollout/empty_responses"] == 1
    assert metrics["rollout/truncated"] == pytest.approx(1 / 6)
    (step,) = optimizer_steps(ARGS, data)
    assert step["dynamic_global_batch_size"] == 6
    assert step["weights"][3] == [], "an empty response weighs nothing"
    assert sum(map(sum, step["weights"])) == pytest.approx(5 / 6)


def test_removed_samples_stay_out_of_the_loss() -> None:
    data = convert_samples_to_train_data(ARGS, [sample(0, 0, 2, 1.0, remove_sample=True), sample(1, 0, 2, 0.0)])
    assert data["loss_masks"] == [[0, 0], [1, 1]]
    assert rollout_metrics(data)["rollout/reward"] == 0.5


def test_removed_samples_do_not_shift_their_group() -> None:
    rest = [sample(0, 0, 2, 1.0), sample(1, 0, 2, 0.0)]
    removed = convert_samples_to_train_data(ARGS, [*rest, sample(2, 0, 2, 9.0, remove_sample=True)])
    assert removed["rewards"][:2] == convert_samples_to_train_data(ARGS, rest)["rewards"]


def test_attributes_of_only_some_samples_are_kept() -> None:
    data = convert_samples_to_train_data(
        ARGS,
        [sample(0, 0, 1, 0.0, difficulty=3, train_metadata={"source": "a"}), sample(1, 0, 1, 0.0)],
    )
    assert data["difficulty"] == [3, None]
    assert data["metadata"] == [{"source": "a"}, None]
    assert "teacher_log_probs" not in data


def test_compact_samples_give_the_same_step_in_shared_arrays() -> None:
    samples = [sample(i, 0, length, i, loss_mask=[1] * length) for i, length in enumerate([3, 0, 2])]
    (expected,) = optimizer_steps(ARGS, convert_samples_to_train_data(ARGS, samples))
    compact(samples)
    (step,) = optimizer_steps(ARGS, convert_samples_to_train_data(ARGS, samples))
    for name in ("tokens", "loss_masks", "rollout_log_probs", "weights"):
        assert [row.tolist() for row in step[name]] == expected[name]
    assert step["tokens"][0] is samples[0].tokens
