"""Decide how many groups, rollouts and rounds fit into the time budget. This does no I/O."""

from __future__ import annotations

from collections.abc import Callable

#: The defaults. With them, an engine that is 1.1 times as fast wins nine times in ten, as bench_compare_power.py shows.
ROUNDS, ROLLOUTS_PER_START = 6, 2
#: After an overrun, at least this fraction of the rollout counts as done, because unfinished requests report no tokens.
_LEAST_DONE = 1 / 8


class Budget:
    """Fits the size of a comparison to its time budget.

    A comparison has several rounds. In a round, each engine has one turn, in which it starts, warms up and generates
    the same rollouts as the others. If time is short, a turn gets only one rollout, and then there are fewer rounds. A
    rollout gets fewer prompt groups only if not even two rounds fit, which a confidence interval needs. The first round
    determines `groups` and `rollouts`.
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
        """Return the timeout for an engine's first rollout, or None if a rollout has one group and cannot shrink.

        `turn` is the engine's position in the first round, and `start_s` is how long its servers took to start.
        """
        if self.groups == 1:
            return None
        turns = min(2, self._rounds) * self._engines - turn
        # Beginning again costs a server start, so the timeout is never shorter than that.
        return max(start_s, (self.left_s - (turns - 1) * start_s) / turns)

    def after_overrun(self, done: float) -> None:
        """Reduce the prompt groups per rollout, after a rollout has timed out with the fraction `done` of its tokens.

        The number of groups is multiplied by `done` / 4, because a rollout's time does not shrink in proportion, and a
        second timeout would be expensive.
        """
        self.groups = max(1, int(self.groups * max(done, _LEAST_DONE) / 4))

    def after_first_rollout(self, turn: int, start_s: float, rollout_s: float) -> None:
        """Reduce each turn to one rollout, unless all rounds fit into the budget at the measured speed of this engine."""
        turns = self._rounds * self._engines - turn
        if turns * (start_s + self.rollouts * rollout_s) > self.left_s + start_s + rollout_s:
            self.rollouts = 1

    def has_round(self, finished: int, round_s: float) -> bool:
        """Return whether to run another round after `finished` rounds, the last of which took `round_s`.

        The second round is always attempted, because a confidence interval needs it.
        """
        return finished < self._rounds and (finished < 2 or round_s <= self.left_s)
