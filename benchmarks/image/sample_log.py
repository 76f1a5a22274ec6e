"""The function that slime's rollout manager calls with each rollout of `bench_steps.py`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

#: The longest of so many samples counts among the longest.
_ONE_IN = 20


def log_samples(rollout_id: int, args: Any, samples: Sequence[Any], *_: object) -> bool:
    """Print a line that `Run.logged` reads. Return False, so that slime logs its own metrics too."""
    longest_first = sorted(samples, key=lambda sample: sample.response_length, reverse=True)
    figures = {
        "tokens": sum(sample.response_length for sample in samples),
        "tokens_per_step": _tokens_per_step(samples),
        "longest_tokens_per_step": _tokens_per_step(longest_first[: max(1, len(samples) // _ONE_IN)]),
    }
    print(f"samples {rollout_id}: {figures}", flush=True)
    return False


def _tokens_per_step(samples: Sequence[Any]) -> float:
    """A sample without speculative decoding has no count of steps, and took one for each token."""
    steps = sum(sample.spec_info.spec_verify_ct or sample.response_length for sample in samples)
    return sum(sample.response_length for sample in samples) / max(1, steps)
