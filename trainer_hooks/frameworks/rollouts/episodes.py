"""Store some samples of each rollout of slime or Miles for the dashboard. This runs where the rollout function does."""

from __future__ import annotations

import itertools
import math
from argparse import Namespace
from collections.abc import Iterable
from numbers import Real
from pathlib import Path
from typing import Any

from trainer_hooks.events.stored_samples import store_samples
from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.seam.settings import Settings

#: Episodes are long, so only this many of a rollout are stored, and they share one budget of characters.
_SHOWN = 256


def record_episodes(args: Namespace, rollout_id: int, samples: Iterable[object]) -> None:
    """Write the first samples of a rollout below --output-dir. A failure is only logged."""
    if not (directory := Settings(args).dashboard_samples_dir):
        return
    with optional_file(Path(directory)):  # A sample may hold anything, and this node may lack the directory.
        lines = [_line(args, sample) for sample in itertools.islice(flattened(samples), _SHOWN)]
        store_samples(Path(directory), rollout_id, lines)


def _line(args: Namespace, sample: Any) -> dict[str, object]:
    reward = sample.reward and sample.get_reward_value(args)
    spans = getattr(sample, "all_weight_version_spans", None)  # Only the newer versions of Miles have these.
    versions = sample.weight_versions if spans is None else [span.version for span in spans]
    return {
        "index": sample.index,
        "prompt": sample.prompt,
        "response": sample.response,
        "label": None if sample.label is None else str(sample.label),
        "reward": float(reward) if isinstance(reward, Real) and math.isfinite(reward) else None,
        "length": sample.response_length,
        "versions": list(dict.fromkeys(versions)),
        "status": sample.status.value,
    }
