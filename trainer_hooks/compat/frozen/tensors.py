"""Two names that the ranks of earlier releases used."""

from collections.abc import Mapping
from typing import TypeVar

import torch

T = TypeVar("T")


def tensors(state: Mapping[str, object]) -> dict[str, torch.Tensor]:
    """Return the entries of `state` that are tensors."""
    return {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}
