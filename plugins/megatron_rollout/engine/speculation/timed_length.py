"""Chooses how many tokens to draft, from recent acceptance and from measured step times.

A step's time is the interval between its end and that of the step before, so it includes the host's work and the
collectives. It depends on the load, which changes throughout a rollout. So a sweep runs a few ordinary steps with each draft
length in a row, and keeps only their ratios, for all loads that are similar.

The ranks of a cell must choose the same length. So a sweep counts steps, not seconds, and the ranks agree on each time
before they use it.

While speculative decoding does not pay, a probe (a single step with one draft token) regularly shows whether that has
changed.
"""

from __future__ import annotations

import itertools
import math
import operator
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from statistics import median

import numpy as np

from megatron_rollout.config.engine import EngineConfig

#: Observations of acceptance fade by this factor per step. Once they have faded, drafts are tried again.
_DECAY = 0.995
#: Drafts must promise this much more speed than none, and a draft that adds fewer tokens per step is not timed.
_MARGIN = 0.02
#: A sweep times this many decode steps per length. If most steps have prefills, it uses the larger number of any kind.
_DECODE_STEPS, _ANY_STEPS = 3, 16
#: A larger change in the number of requests ends a sweep, and a larger change in its result has it repeated soon.
_DRIFT = 0.2
#: The steps at one load between two sweeps. The interval doubles from the first number to the second.
_FIRST_INTERVAL, _LAST_INTERVAL = 512, 4096
#: The fraction of the time that sweeps may lose on draft lengths that are slower than plain decoding.
_SWEEP_LOSS = 0.003
#: The time between two probes, in units of a probe's own.
_PROBE_INTERVAL = 64
#: At a probe, all older observations count as much as its drafts, or as so many if that is more.
_REMEMBERED = 16
#: If the acceptance of first drafts rises by so much, lengths that have not been timed are timed at once.
_RISE = 0.1


@dataclass
class _Costs:
    """The measured step times of each draft length, for one range of loads.

    Attributes:
        ratios: The step times for 0, 1, ... drafts, relative to the first.
        sweeps: The same from each of the latest sweeps.
        due: The steps until the next sweep.
    """

    ratios: list[float]
    sweeps: deque[list[float]] = field(default_factory=lambda: deque(maxlen=3))
    due: int = 0
    interval: int = _FIRST_INTERVAL

    @property
    def probe_interval(self) -> float:
        """The number of plain decode steps before the next probe, a single step that tries one draft token.

        It is infinite if speculative decoding would not pay even with every draft token accepted.
        """
        if len(self.ratios) == 1:
            return _PROBE_INTERVAL
        if all(ratio >= tokens for tokens, ratio in enumerate(self.ratios, 1)):
            return math.inf
        return _PROBE_INTERVAL * self.ratios[1]

    def add(self, seconds: list[float]) -> None:
        latest = [step_seconds / seconds[0] for step_seconds in seconds]
        if any(abs(new / old - 1) > _DRIFT for new, old in zip(latest, self.ratios, strict=False)):
            self.interval = _FIRST_INTERVAL
        self.sweeps.append(latest)
        lengths = range(max(map(len, self.sweeps)))
        ratios = [median(sweep[drafts] for sweep in self.sweeps if drafts < len(sweep)) for drafts in lengths]
        # A higher cost is believed at once, and a lower one if it recurs.
        ratios[: len(latest)] = map(max, ratios, latest)
        self.ratios = list(itertools.accumulate(ratios, max))  # More drafts never take less time.
        self.due = self.interval
        self.interval = min(2 * self.interval, _LAST_INTERVAL)


@dataclass
class _Sweep:
    """One round of measurements that times the steps of each draft length in turn.

    `seconds` has the step time of each finished length. `decode_steps` and `steps` collect times of the current length.
    """

    costs: _Costs
    requests: int
    seconds: list[float] = field(default_factory=list)
    decode_steps: list[float] = field(default_factory=list)
    steps: list[float] = field(default_factory=list)

    def take_time(self) -> float | None:
        """Return this rank's median step time for the current draft length and reset, or None after too few steps."""
        if len(self.decode_steps) < _DECODE_STEPS and len(self.steps) < _ANY_STEPS:
            return None
        seconds = median(self.decode_steps if len(self.decode_steps) >= _DECODE_STEPS else self.steps)
        self.decode_steps.clear()
        self.steps.clear()
        return seconds


class TimedDraftLength:
    """Chooses the draft length that maximizes the expected tokens per second. It is the same for all requests of a step.

    Args:
        agree: Turns each rank's time into the one that all ranks use. It is collective, and runs only during sweeps.
        clock: Returns seconds.
    """

    def __init__(
        self,
        config: EngineConfig,
        agree: Callable[[float], float],
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._config = config
        self._agree = agree
        self._clock = clock
        self._adaptive = config.speculative_adaptive and not config.deterministic
        # For each position in a draft: how often all before it were accepted, and how often it was too.
        self._tried = [0.0] * config.draft_tokens
        self._right = [0.0] * config.draft_tokens
        self._costs: dict[tuple[int, int], _Costs] = {}
        self._pause = 0.0  # No sweep begins for so many steps.
        self._sweep: _Sweep | None = None
        self._steps_without_drafts = 0
        self._lowest_acceptance = 1.0  # This is that of first drafts, since the latest sweep began.
        #: The end, the drafts and the kind of the latest finished step.
        self._previous = 0.0, -1, False

    def observe(self, accepted: np.ndarray, drafts: int, *, prefill: bool = False) -> None:
        """Record a finished step, in which each request had `drafts` draft tokens and accepted `accepted` [requests]."""
        if not self._adaptive:
            return
        now = self._clock()
        start, drafts_before, prefill_before = self._previous
        self._previous = now, drafts, prefill
        if (sweep := self._sweep) and drafts == drafts_before == len(sweep.seconds):
            sweep.steps.append(now - start)
            if not (prefill or prefill_before):
                sweep.decode_steps.append(now - start)
        self._fade(_DECAY)
        if drafts:
            left = len(accepted)
            for index, ending in enumerate(np.bincount(accepted, minlength=drafts)[:drafts].tolist()):
                self._tried[index] += left
                left -= ending
                self._right[index] += left

    def choose(self, requests: int, keys: int) -> int:
        """Return the draft length for a step with `requests` decoding requests, which have `keys` cached tokens in all."""
        most = max(0, min(self._config.draft_tokens, self._config.max_verified_tokens // requests - 1))
        if not self._adaptive:
            return most
        costs = self._costs_at(requests, keys)
        drafts = self._fastest(costs, requests, most)
        self._steps_without_drafts = 0 if drafts else self._steps_without_drafts + 1
        if self._steps_without_drafts > costs.probe_interval and most and self._sweep is None:
            return self._probe(requests)
        return drafts

    def _probe(self, requests: int) -> int:
        self._steps_without_drafts = 0
        weight = max(requests, _REMEMBERED)
        self._fade(weight / max(self._tried[0], weight))
        return 1

    def _fade(self, factor: float) -> None:
        self._tried = [count * factor for count in self._tried]
        self._right = [count * factor for count in self._right]

    def _fastest(self, costs: _Costs, requests: int, most: int) -> int:
        """Return the fastest draft length up to `most`, or the length that a running sweep is timing."""
        gains = [gain for gain in self._reached(prior=1) if gain >= _MARGIN][:most]
        tokens = list(itertools.accumulate(gains, initial=1.0))
        costs.due -= 1
        self._pause -= 1
        acceptance = next(self._reached(prior=0))
        self._lowest_acceptance = min(self._lowest_acceptance, acceptance)
        promising = acceptance > self._lowest_acceptance + _RISE and len(costs.ratios) < len(tokens)
        if self._sweep is None and gains and (promising or max(costs.due, self._pause) <= 0):
            self._sweep = _Sweep(costs, requests)
            self._lowest_acceptance = 1.0
            costs.due = _FIRST_INTERVAL if costs.sweeps else 0  # This holds if the sweep is abandoned.
        if self._sweep:
            self._advance(self._sweep, tokens)
        if sweep := self._sweep:
            if len(sweep.seconds) <= most and abs(requests - sweep.requests) <= _DRIFT * sweep.requests:
                return len(sweep.seconds)
            self._sweep = None
        speeds = [count / ratio for count, ratio in zip(tokens, costs.ratios, strict=False)]
        speeds[0] += _MARGIN
        best = speeds.index(max(speeds))
        if len(costs.ratios) == best + 1 < len(tokens):  # A length that has not been timed may be better.
            costs.due = min(costs.due, _FIRST_INTERVAL)
        return best

    def _costs_at(self, requests: int, keys: int) -> _Costs:
        """Return the measured step times for loads like this one, and create their entry if there is none.

        Loads are similar within a factor of 1.4 in requests, and of 2 in their mean length.
        """
        load = int(2 * math.log2(requests)), (keys // requests >> 8).bit_length()
        if load not in self._costs:
            # Until a sweep, borrow from more requests or shorter ones, for which drafts cost at least as much.
            worse = [known for known in self._costs if known[0] >= load[0] and known[1] <= load[1]]
            nearest = min(worse, key=lambda other: other[0] - other[1], default=None)
            self._costs[load] = _Costs(self._costs[nearest].ratios if nearest else [1.0])
        return self._costs[load]

    def _advance(self, sweep: _Sweep, tokens: list[float]) -> None:
        """Move a sweep to the next draft length once the current one is timed, or end it if that length was slower."""
        if (local_seconds := sweep.take_time()) is None:
            return
        sweep.seconds.append(self._agree(local_seconds))
        speeds = [count / seconds for count, seconds in zip(tokens, sweep.seconds, strict=False)]
        if len(sweep.seconds) < len(tokens) and speeds[-1] == max(speeds):
            return
        self._sweep = None
        if len(sweep.seconds) > 1:
            sweep.costs.add(sweep.seconds)
            observed = itertools.accumulate(self._reached(prior=0), initial=1.0)
            lost = sum(max(0.0, ratio - count) for ratio, count in zip(sweep.costs.sweeps[-1], observed, strict=False))
            self._pause = min(lost * (_DECODE_STEPS + 2) / _SWEEP_LOSS, _LAST_INTERVAL)

    def _reached(self, prior: int) -> Iterator[float]:
        """Yield for each draft position the estimated chance that its token and all earlier draft tokens are accepted.

        `prior` is added to each position's count of accepted tokens.
        """
        chances = ((right + prior) / (tried + 1) for tried, right in zip(self._tried, self._right, strict=True))
        return itertools.accumulate(chances, operator.mul)
