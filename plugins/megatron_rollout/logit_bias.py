"""The `logit_bias` of `SamplingParams`, which is validated and converted once for all samples that share it."""

from __future__ import annotations

from array import array
from functools import cached_property
from numbers import Integral


class LogitBias(tuple[tuple[int, float], ...]):
    """A tuple of (token id, bias) pairs, in which no token is repeated."""

    @cached_property
    def problem(self) -> str:
        """A description of the first invalid pair, or "" if all are valid."""
        for token, bias in self:
            if not (isinstance(token, int | Integral) and -100 <= bias <= 100):
                return f"logit_bias must map token ids to numbers in [-100, 100], got {token!r}: {bias}"
        return ""

    @cached_property
    def extreme_ids(self) -> tuple[int, ...]:
        """The lowest and the highest token id, or nothing if there are no pairs."""
        return (min(self)[0], max(self)[0]) if self else ()

    @cached_property
    def columns(self) -> tuple[array[int], array[float]]:
        """The token ids as int64, and the biases as float32."""
        return array("q", [token for token, _ in self]), array("f", [bias for _, bias in self])
