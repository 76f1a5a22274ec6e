"""Estimate the training cost of a sample in tokens or FLOPs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from megatron_rollout.compat.frozen.sharding.partitions import SIZES
from megatron_rollout.sharding import forward_flops

COSTS = ("tokens", "flops")


@dataclass(frozen=True)
class FlopsCost:
    """Forward FLOPs of one packed causal sequence: linear * length + quadratic * length ** 2. See `forward_flops`."""

    linear: float
    quadratic: float

    def __call__(self, lengths: Sequence[int] | Any) -> NDArray[np.float64]:
        """Return the FLOPs [n] of sequences with `lengths` [n] tokens."""
        tokens = np.asarray(lengths, dtype=np.float64)
        return self.linear * tokens + self.quadratic * tokens * tokens

    @classmethod
    def from_args(cls, args: Any) -> FlopsCost:
        """Build the cost model from Megatron's options. Raise ValueError listing any that are missing."""
        one, two = forward_flops(args, [1, 2])  # Two lengths determine both coefficients.
        quadratic = two // 2 - one
        return cls(one - quadratic, quadratic)


@dataclass(frozen=True)
class BalanceOptions:
    """The values of --balance-data, --balance-by and --balance-sizes. Without `data`, samples are assigned round-robin."""

    data: bool = False
    by: str = "tokens"
    sizes: str = "free"

    def __post_init__(self) -> None:
        problems = []
        if self.by not in COSTS:
            problems.append(f"--balance-by must be one of {', '.join(COSTS)}, got {self.by!r}")
        if self.sizes not in SIZES:
            problems.append(f"--balance-sizes must be one of {', '.join(SIZES)}, got {self.sizes!r}")
        if problems:
            raise ValueError("; ".join(problems))

    @classmethod
    def from_args(cls, args: Any) -> BalanceOptions:
        by = getattr(args, "balance_by", None) or ("flops" if getattr(args, "balance_by_flops", False) else "tokens")
        return cls(bool(getattr(args, "balance_data", False)), by, getattr(args, "balance_sizes", None) or "free")

    def costs(self, args: Any, lengths: Sequence[int]) -> Sequence[float]:
        """Return the costs [n] of samples with `lengths` [n] tokens."""
        return FlopsCost.from_args(args)(lengths).tolist() if self.by == "flops" else lengths
