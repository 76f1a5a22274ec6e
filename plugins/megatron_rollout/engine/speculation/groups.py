"""Finds the group of a prompt: that of an earlier prompt which it repeats or continues, or else a new one."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

#: A chat template may rewrite so many tokens at a prompt's end in the next turn. A shorter beginning says too little.
_SLACK = 8
_REMEMBERED = 1 << 16


class Groups:
    """Remembers the first prompts of groups in a table of fixed size, in which a newer one may replace an older one."""

    def __init__(self) -> None:
        self._known = np.zeros(_REMEMBERED, np.int64)

    def find(self, prompt: Sequence[int]) -> tuple[int, bool]:
        """Return the group's number, and whether the group was known."""
        mixed = (np.array(prompt, np.int64) + (np.arange(1, len(prompt) + 1) << 24)) * -7046029254386353131
        prefixes = ((mixed ^ mixed >> 29) * -4658895280553007687).cumsum()
        prefixes = prefixes[min(len(prompt), _SLACK) - 1 :]
        places = prefixes >> 32 & _REMEMBERED - 1
        if len(found := prefixes[self._known[places] == prefixes]):
            return int(found[0]), True
        stem = max(0, len(prefixes) - 1 - _SLACK)
        self._known[places[stem]] = prefixes[stem]
        return int(prefixes[stem]), False
