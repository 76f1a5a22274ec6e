"""Decide how many groups, rollouts and rounds fit into the time budget. This does no I/O."""

from __future__ import annotations

from collections.abc import Callable

#: The defaults. With them, an engine that is 1.1 times as fast wins nine times in ten, as bench_compare_power.py shows.
ROUNDS, ROLLOUTS_PER_START = 6, 2
#: After an overrun, at least this share of the rollout counts as done. Unfinished requests report no tokens.
_LEAST_DONE = 1 / 8


class Budget:
    """In a round, each engine has one turn: it starts, warms up and generates the same rollouts.

    If time is short, a turn has only one rollout, and then there are fewer rounds. A rollout has fewer groups only if not
    even two rounds fit, which a spread needs. The first round settles `groups` and `rollouts`.
    """

    def __init__(
        self, seconds: float, groups: int, rounds: int, rollouts: int, engines: int, clock: Callable[[], float]
    ) -> None:
        self.groups = groups
        self.rollouts = rollouts
        self._rounds = rounds
        self._engines = engines
        self._clock = clock
        self._end = clock() + seconds

    @property
    def left_s(self) -> float:
        return self._end - self._clock()

    def limit_s(self, turn: int, start_s: float) -> float | None:
        """Return when to end the first rollout of a turn whose start took `start_s`, or None if it cannot be smaller."""
        if self.groups == 1:
            return None
        turns = min(2, self._rounds) * self._engines - turn
        # Beginning again costs a start, so a rollout that is shorter than that is never ended.
        return max(start_s, (self.left_s - (turns - 1) * start_s) / turns)

    def after_overrun(self, done: float) -> None:
        """Take a quarter of the share `done` that has fitted. Time does not shrink in step, and a second overrun is dear."""
        self.groups = max(1, int(self.groups * max(done, _LEAST_DONE) / 4))

    def after_first_rollout(self, turn: int, start_s: float, rollout_s: float) -> None:
        """Give up the further rollouts of each turn, unless all rounds fit with them at this engine's pace."""
        turns = self._rounds * self._engines - turn
        if turns * (start_s + self.rollouts * rollout_s) > self.left_s + start_s + rollout_s:
            self.rollouts = 1

    def has_round(self, finished: int, round_s: float) -> bool:
        """Return whether another round follows, if the last took `round_s`. The second is always tried."""
        return finished < self._rounds and (finished < 2 or round_s <= self.left_s)
