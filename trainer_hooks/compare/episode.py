"""One sample of a rollout, as the work that it gives a server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np


class Turn(NamedTuple):
    """The tokens from `start` to `end` came from the server."""

    start: int
    end: int


@dataclass(frozen=True)
class Episode:
    """A prompt, and then turns with the tools' tokens between them.

    Attributes:
        tokens: [tokens] of int32.
        logprobs: [tokens], with NaN where none is known, or None if they were not kept.
    """

    tokens: np.ndarray
    turns: Sequence[Turn]
    logprobs: np.ndarray | None = None

    @property
    def generated(self) -> int:
        return sum(end - start for start, end in self.turns)

    def shortened(self, turns: int, length: int) -> Episode:
        """Return the first `turns` turns, each cut to `length` tokens."""
        pieces: list[np.ndarray] = []
        kept = []
        total = previous_end = 0
        for start, end in self.turns[:turns]:
            answer = min(length, end - start)
            pieces.append(self.tokens[previous_end : start + answer])
            total += len(pieces[-1])
            kept.append(Turn(total - answer, total))
            previous_end = end
        return Episode(np.concatenate(pieces), kept)

    def marked(self, mark: np.ndarray) -> Episode:
        """Write `mark` near the start of the prompt, so that no earlier request has left a prefix in the cache.

        The first token stays if it can, because many models depend on it.
        """
        prompt = self.turns[0].start
        first = min(1, prompt - 1)
        mark = mark[: prompt - first]
        tokens = self.tokens.copy()
        tokens[first : first + len(mark)] = mark
        return replace(self, tokens=tokens)


#: The samples of one prompt.
type Group = Sequence[Episode]
