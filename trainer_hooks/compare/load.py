"""Turn the recorded groups into the episodes of each rollout, with the extra load of over-sampling."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from trainer_hooks.compare.episode import Episode, Group, Turn

#: A warm-up has the first turns of the episodes, cut to various lengths, so that it reaches batches of all sizes.
_WARM_UP_TURNS = 2
_WARM_UP_TOKENS = (8, 16, 24, 32)
_WARM_UP_PROMPT = 256


@dataclass(frozen=True)
class OverSampling:
    """How many prompt groups the recorded run generated for each group that it kept. A dump has only the kept ones.

    Attributes:
        at_once: The groups that it draws at once, per kept group.
        dropped: The groups that finish but fail its dynamic sampling filter, per kept group.
    """

    at_once: float = 1.0
    dropped: float = 0.0

    @property
    def drawn(self) -> float:
        """How many prompt groups the recorded run drew in all, for each group that it kept.

        The frameworks draw `at_once` more whenever too few groups are left for the batch.
        """
        return self.at_once * math.ceil((1 + self.dropped) / self.at_once - 1e-9)


@dataclass(frozen=True)
class Rollout:
    """The work of one rollout.

    Attributes:
        episodes: The rollout ends when these have finished.
        surplus: Episodes that only add load, like the groups that a run aborts when its batch is full.
        at_once: How many episodes of both kinds the run would have drawn at once.
    """

    episodes: Sequence[Episode]
    surplus: Sequence[Episode]
    at_once: int


class Load:
    """Builds the rollouts to replay from the recorded prompt groups, which it treats as a ring.

    Each rollout takes the next groups of the ring, because speculative decoding would remember earlier answers.
    """

    def __init__(self, groups: Sequence[Group], over_sampling: OverSampling) -> None:
        self.groups = groups
        self.largest_token = max(int(episode.tokens.max()) for group in groups for episode in group)
        self._over_sampling = over_sampling
        # Running servers may still have the marks of an earlier command.
        self._marks = itertools.count(random.randrange(2**40))

    def rollout(self, first: int, size: int, *, marked: bool) -> Rollout:
        """Return a rollout of `size` groups, from group `first` on, with copies for the load of over-sampling.

        With `marked`, two tokens of each prompt are changed, so that no server has its prefix in the cache.
        """
        kept = [self.groups[(first + i) % len(self.groups)] for i in range(size)]
        episodes = self._marked(kept) if marked else [episode for group in kept for episode in group]
        at_once = math.ceil(len(episodes) * self._over_sampling.at_once)
        dropped = round(size * self._over_sampling.dropped)
        aborted = round(size * self._over_sampling.drawn) - size - dropped
        # The aborted groups were slower than all kept ones, so copies of the longer half of the kept ones represent
        # them.
        by_length = sorted(kept, key=lambda group: -max(episode.generated for episode in group))
        surplus = self._copies(by_length[: math.ceil(size / 2)], aborted)
        return Rollout(episodes + self._copies(kept, dropped), surplus, at_once)

    def warm_up(self, first: int, size: int) -> list[Episode]:
        """Return short episodes that warm a server up for `rollout(first, size)`, as many as that rollout runs at once.

        Only the first episode keeps its whole prompt.
        """
        rollout = self.rollout(first, size, marked=False)
        whole = [*rollout.episodes, *rollout.surplus][: rollout.at_once]
        lengths = itertools.cycle(_WARM_UP_TOKENS)
        short = [_last_of_prompt(episode.shortened(1, next(lengths))) for episode in whole[1:]]
        return self._marked([[whole[0].shortened(_WARM_UP_TURNS, max(_WARM_UP_TOKENS)), *short]])

    def _copies(self, groups: Sequence[Group], count: int) -> list[Episode]:
        """Return the episodes of `count` groups copied from `groups`, with a distinct prompt for each copy."""
        laps = (groups[: count - done] for done in range(0, count, len(groups)))
        return [episode for lap in laps for episode in self._marked(lap)]

    def _marked(self, groups: Sequence[Group]) -> list[Episode]:
        """Return copies of the groups' episodes, with the same new pair of tokens written into each prompt.

        The copies can then hit the prefix cache through each other, but not through earlier requests.
        """
        # Special tokens, which may stand for images, are at the start or the end of a vocabulary.
        tokens = range(self.largest_token // 4, self.largest_token // 2 + 1)
        # Marks are counted and not drawn, so that none comes twice before all have been used.
        second, first = divmod(next(self._marks), len(tokens))
        mark = np.array([tokens[first], tokens[second % len(tokens)]])
        return [episode.marked(mark) for group in groups for episode in group]


def _last_of_prompt(episode: Episode) -> Episode:
    ((start, end),) = episode.turns
    cut = max(0, start - _WARM_UP_PROMPT)
    return Episode(episode.tokens[cut:end], [Turn(start - cut, end - cut)])
