"""The member that `OpenRollouts` had in 5eb94af."""

from __future__ import annotations

from itertools import chain, zip_longest
from typing import Any


class OpenRollouts:
    groups: list[list[list[Any]]]
    history: dict[str, list[int]]

    @property
    def lengths(self) -> list[list[list[int]]]:
        """For each open rollout, the response lengths of its samples after each step since it opened."""
        rollouts = []
        for groups in self.groups:
            backward = (reversed(self.history.get(str(sample.index), [])) for sample in chain(*groups))
            rollouts.append([list(step) for step in zip_longest(*backward, fillvalue=0)][::-1])
        return rollouts
