"""The description of a gated MLP's activation function. This module needs no torch."""

from __future__ import annotations

from typing import Literal, NamedTuple

Kind = Literal["silu", "gelu", "clamped"]


class Activation(NamedTuple):
    """How an MLP combines its gate and up projections.

    "silu" is silu(gate) · up, and "gelu" the same with GELU's tanh approximation. "clamped" is gpt-oss's
    gate · sigmoid(alpha · gate) · (up + 1), with the gate at most `limit` and up within ±`limit`.
    """

    kind: Kind = "silu"
    alpha: float = 1.0
    limit: float = 0.0


SILU = Activation()
