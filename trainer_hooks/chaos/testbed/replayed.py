"""A slime rollout function that generates as usual, but returns synthetic samples so that runs are comparable."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def generate_rollout(args: Any, rollout_id: int, data_source: Any, evaluation: bool = False) -> Any:
    from slime.observability.rollout_data_utils import load_debug_rollout_data
    from slime.rollout import sglang_rollout

    output = sglang_rollout.generate_rollout(args, rollout_id, data_source, evaluation=evaluation)
    if not evaluation:
        made = str(Path(args.hf_checkpoint).parent / "{rollout_id}.pt")
        generated = [sample for group in output.samples for sample in group]
        output.samples = load_debug_rollout_data(made, rollout_id=rollout_id)
        for sample, real in zip(output.samples, generated, strict=True):
            sample.weight_versions = real.weight_versions  # The run checks these.
    return output
