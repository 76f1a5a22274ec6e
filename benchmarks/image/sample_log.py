"""The functions that slime's rollout manager calls with each rollout of `bench_steps.py`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

#: The longest of so many samples counts among the longest.
_ONE_IN = 20
#: The first rollout's limit. Its samples still fill two micro-batches, so that the trainer compiles for any length.
_FIRST_LIMIT = 384


def generate_rollout(args: Any, rollout_id: int, *rest: Any, **options: Any) -> Any:
    """Call slime's own rollout function, with short answers in the first rollout, which is not counted."""
    from slime.rollout import sglang_rollout

    limit = args.rollout_max_response_len if rollout_id else min(_FIRST_LIMIT, args.rollout_max_response_len)
    sglang_rollout.GenerateState(args).sampling_params["max_new_tokens"] = limit
    return sglang_rollout.generate_rollout(args, rollout_id, *rest, **options)


def log_samples(rollout_id: int, args: Any, samples: Sequence[Any], *_: object) -> bool:
    """Print a line that `Run.logged` reads. Return False, so that slime logs its own metrics too."""
    longest_first = sorted(samples, key=lambda sample: sample.response_length, reverse=True)
    rewards = defaultdict(set)
    for sample in samples:
        rewards[sample.group_index].add(sample.get_reward_value(args))
    figures = {
        "tokens": sum(sample.response_length for sample in samples),
        "tokens_per_step": _tokens_per_step(samples),
        "longest_tokens_per_step": _tokens_per_step(longest_first[: max(1, len(samples) // _ONE_IN)]),
        "trainer_tokens": sum(len(sample.tokens) for sample in samples),
        "zero_advantage_tokens": sum(len(sample.tokens) for sample in samples if len(rewards[sample.group_index]) == 1),
        "reward": sum(sample.get_reward_value(args) for sample in samples) / len(samples),
    }
    print(f"samples {rollout_id}: {figures}", flush=True)
    return False


def _tokens_per_step(samples: Sequence[Any]) -> float:
    """A sample without speculative decoding has no count of steps, and took one for each token."""
    steps = sum(sample.spec_info.spec_verify_ct or sample.response_length for sample in samples)
    return sum(sample.response_length for sample in samples) / max(1, steps)
