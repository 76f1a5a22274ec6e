"""Spilled rollouts are restored exactly, and only by the run that generated them."""

from __future__ import annotations

import argparse
import math
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.spill import Spill


def args(**changed: object) -> argparse.Namespace:
    plain = dict(rollout_batch_size=2, n_samples_per_prompt=2, rollout_seed=42, prompt_data="train.jsonl")
    reward = dict(rm_type="exact_match", custom_rm_path=None, reward_key=None)
    return argparse.Namespace(**{**plain, **reward, **changed})


def sample(index: int, logprob: float = -0.1) -> Sample:
    return Sample(
        index=index,
        prompt="ab",
        tokens=[1, 2, 3],
        response="c",
        response_length=1,
        reward=0.3,
        loss_mask=[1],
        rollout_log_probs=[logprob],
        weight_versions=[[0, 4]],
        status=Sample.Status.COMPLETED,
    )


@settings(deadline=None, max_examples=30)
@given(st.floats(allow_nan=False, allow_infinity=False, max_value=0.0))
def test_spilled_samples_round_trip_exactly(tmp_path_factory: object, logprob: float) -> None:
    spill = Spill(Path(tmp_path_factory.mktemp("spill")), args())  # type: ignore[attr-defined]
    samples = [sample(0, logprob), sample(1)]
    spill.write(3, samples)
    assert spill.read(3) == samples
    assert spill.read(4) is None


def test_a_run_with_other_options_ignores_the_spill(tmp_path: Path) -> None:
    Spill(tmp_path, args()).write(0, [sample(0)])
    assert Spill(tmp_path, args(rollout_batch_size=4)).read(0) is None
    assert Spill(tmp_path, args()).read(0) == [sample(0)]


def test_samples_that_are_not_json_serializable_are_regenerated(tmp_path: Path) -> None:
    spill, odd = Spill(tmp_path, args()), sample(0)
    odd.metadata = {"tool": object()}
    spill.write(0, [odd])
    assert spill.read(0) is None


def test_rollouts_covered_by_a_checkpoint_are_deleted(tmp_path: Path) -> None:
    spill = Spill(tmp_path, args())
    for rollout_id in range(4):
        spill.write(rollout_id, [sample(rollout_id)])
    spill.forget_through(2)
    assert [spill.read(i) is not None for i in range(4)] == [False, False, False, True]
    spill.forget_through(math.inf)
    assert spill.read(3) is None
