"""The testbed's tiny training job with an MoE model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.chaos.testbed.experts import replace_by_experts
from tests.chaos.testbed.job import make_job


def make_moe_job(directory: Path, *, experts: int = 8, **options: Any) -> Path:
    """Write a Qwen3 MoE job to `directory`, or a dense one if `experts` is 0. `options` are passed to `make_job`."""
    make_job(directory, **options)
    if experts:
        replace_by_experts(directory / "hf", experts)
    return directory
