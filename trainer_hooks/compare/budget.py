"""Decide how many groups and rounds fit into the time budget. This does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from trainer_hooks.compare.episode import Group

#: A prefilled token is taken to cost this share of a generated one.
_PREFILL_COST = 1 / 8
#: The share of its time that a rollout is planned to take, and the multiple after which one of the first round is ended.
_PLANNED = 0.7
_OVERRUN = 2.0
#: The share of a turn's time for its warm-up.
_WARM_UP = 0.05


def cost(groups: Sequence[Group]) -> float:
    """Estimate the work of a rollout in generated tokens. A group prefills its prompt once."""
    total = 0.0
    for group in groups:
        tools = sum(episode.turns[-1].end - episode.turns[0].start - episode.generated for episode in group)
        total += sum(episode.generated for episode in group) + _PREFILL_COST * (group[0].turns[0].start + tools)
    return total


class Budget:
    """In a round, each engine has one turn: it starts, warms up and generates the same rollout.

    Attributes:
        groups: How many groups the next round takes. It only shrinks.
        rounds: How many rounds are planned.
        overhead_s: The mean seconds of a turn outside its rollout.
    """

    def __init__(self, seconds: float, groups: int, rounds: int, engines: int, clock: Callable[[], float]) -> None:
        self.groups = groups
        self.rounds = rounds
        self.overhead_s = 0.0
        self._seconds = seconds
        self._engines = engines
        self._clock = clock
        self._end = clock() + seconds
        self._turns = 0

    @property
    def left_s(self) -> float:
        return self._end - self._clock()

    @property
    def warm_up_s(self) -> float:
        return _WARM_UP * self._seconds / (self.rounds * self._engines)

    def note_overhead(self, seconds: float) -> None:
        self._turns += 1
        self.overhead_s += (seconds - self.overhead_s) / self._turns

    def plan(self, estimate_s: float, least_s: float) -> None:
        """Choose the rounds and groups, just before the first rollout.

        Args:
            estimate_s: How long a rollout of all groups may take.
            least_s: How long even one group takes, because its tokens come one after another.

        Raises:
            ValueError: Two rounds do not fit, so there would be no spread.
        """
        round_s = self._engines * (self.overhead_s + least_s)
        fitting = int((self.left_s + self.overhead_s) / round_s)
        if fitting < min(2, self.rounds):
            raise ValueError(
                f"--time-budget {self._seconds:g} is too short, because a start takes {self.overhead_s:.0f} s and even one "
                f"group at least {least_s:.0f} s; give {2 * self.rounds * round_s:.0f} or more"
            )
        self.rounds = min(self.rounds, fitting)
        self._fit(estimate_s, self._share_s(self.rounds * self._engines, has_started=True))

    def limit_s(self, turn: int) -> float | None:
        """Return when to end the rollout of a turn of the first round, or None if fewer groups are not possible."""
        if self.groups == 1:
            return None
        return _OVERRUN * self._share_s(self.rounds * self._engines - turn, has_started=True)

    def after_overrun(self, seconds: float) -> None:
        """Take at most half the groups, because a rollout was ended after `seconds`. The first round begins again."""
        half = self.groups // 2
        self._fit(seconds, self._share_s(self.rounds * self._engines))
        self.groups = min(self.groups, half)
        self.rounds = min(self.rounds, 2)  # The time of the others lets the next try finish, even if it is slow too.

    def after_round(self, finished: int, rollout_s: float) -> None:
        """Plan the rest after `finished` rounds. `rollout_s` is the mean time of the last round's rollouts."""
        while self.rounds > finished:
            share_s = self._share_s((self.rounds - finished) * self._engines)
            if share_s >= rollout_s:
                return
            # With two rounds, there is a spread, and more of them are not worth a rollout of another size.
            if self.rounds == 2 and share_s * self.groups >= rollout_s:
                self._fit(rollout_s, share_s)
                return
            self.rounds -= 1

    def _share_s(self, turns: int, has_started: bool = False) -> float:
        """Return the seconds for each rollout of the remaining `turns`, of which the first may have started."""
        starts = turns - 1 if has_started else turns
        return max(0.0, (self.left_s - starts * self.overhead_s) / turns)

    def _fit(self, rollout_s: float, share_s: float) -> None:
        if rollout_s > _PLANNED * share_s:
            self.groups = max(1, math.floor(self.groups * _PLANNED * share_s / rollout_s))
