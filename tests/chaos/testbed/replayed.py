"""A slime rollout function that generates as usual, but returns synthetic samples so that runs are comparable."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def generate_rollout(args: Any, rollout_id: int, data_source: Any, evaluation: bool = False) -> Any:
    import torch
    from slime.rollout import sglang_rollout
    from slime.utils.types import Sample

    output = sglang_rollout.generate_rollout(args, rollout_id, data_source, evaluation=evaluation)
    if not evaluation:
        made = torch.load(Path(args.hf_checkpoint).parent / f"{rollout_id}.pt", weights_only=False)
        generated = [sample for group in output.samples for sample in group]
        output.samples = [Sample.from_dict(sample) for sample in made["samples"]]
        for sample, real in zip(output.samples, generated, strict=True):
            sample.weight_versions = real.weight_versions  # The run checks these.
    return output
