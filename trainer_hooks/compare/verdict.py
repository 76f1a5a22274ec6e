"""Decide which engine is faster from the times of paired rounds, with a 95 % confidence interval.

A round counts once, however many rollouts it has. Rollouts after the same server start are not independent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from trainer_hooks.compare.engines import Engine

#: The 97.5 % quantiles of Student's t with 1 to 10 degrees of freedom.
_T = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228)
#: A winner's whole confidence interval must lie above `_MARGIN`. An interval within `_EQUAL` means equal speed.
_MARGIN = 1.02
_EQUAL = 1.05

#: The mean seconds of each round's rollouts, by the engine's name.
type Times = Mapping[str, Sequence[float]]


@dataclass(frozen=True)
class Ratio:
    """How many times as fast one engine is as another, with a 95 % confidence interval. One round gives 0 to infinity."""

    value: float
    low: float
    high: float

    @property
    def wins(self) -> bool:
        return self.low > _MARGIN

    @property
    def spread(self) -> str:
        return f"{self.low:.2f} to {self.high:.2f}" if math.isfinite(self.high) else "spread unknown"


@dataclass(frozen=True)
class Verdict:
    """The result of a comparison, as a `sentence` for the user.

    `winner` is None if no engine is significantly faster. `advised` is the engine whose options the user should take,
    which may be the baseline.
    """

    sentence: str
    winner: Engine | None
    advised: Engine


def speed_ratio(seconds: Sequence[float], others: Sequence[float]) -> Ratio:
    """Return how many times as fast the engine with the round times `seconds` is as the one with the times `others`.

    The value is the geometric mean of the rounds' ratios, and the interval comes from Student's t.
    """
    logs = [math.log(other_s / own_s) for own_s, other_s in zip(seconds, others, strict=True)]
    mean = fmean(logs)
    if len(logs) == 1:
        return Ratio(math.exp(mean), 0.0, math.inf)
    freedom = len(logs) - 1
    quantile = _T[freedom - 1] if freedom <= len(_T) else 1.96 + 2.7 / freedom
    half = quantile * stdev(logs) / math.sqrt(len(logs))
    return Ratio(math.exp(mean), math.exp(mean - half), math.exp(mean + half))


def choose_winner(engines: Sequence[Engine], times: Times) -> Verdict:
    """Decide the winner, by comparing the fastest engine with the fastest one of another kind.

    Each kind of engine thus competes with its best variant.
    """

    def ratio(engine: Engine, other: Engine) -> Ratio:
        return speed_ratio(times[engine.name], times[other.name])

    baseline = engines[0]
    leader, *others = sorted(engines, key=lambda engine: -ratio(engine, baseline).value)
    rival = next((engine for engine in others if engine.kind != leader.kind), others[0])
    if ratio(leader, rival).wins:
        plain = next(engine for engine in engines if engine.kind == leader.kind)
        if ratio(plain, rival).wins and not ratio(leader, plain).wins:  # The variant has shown no gain.
            leader = plain
        lead = ratio(leader, rival)
        sentence = f"{_named(leader)} is {lead.value:.2f} times as fast as {_named(rival)} ({lead.spread})"
        return Verdict(sentence, leader, leader)
    lead = ratio(leader, rival)
    pair = f"{_named(leader)} and {_named(rival)}"
    if lead.low >= 1 / _EQUAL and lead.high <= _EQUAL:
        sentence = f"There is no winner, because {pair} are equally fast (ratio {lead.value:.2f}, {lead.spread})"
    else:
        sentence = (
            f"There is no winner, because the noise is too large to tell {pair} apart "
            f"(ratio {lead.value:.2f}, {lead.spread}); more --repeats would narrow it"
        )
    # Both may still beat the baseline. Then the one that needs no other engine is the smaller change.
    better = [engine for engine in (leader, rival) if ratio(engine, baseline).wins]
    better.sort(key=lambda engine: engine.kind != baseline.kind)
    return Verdict(sentence, None, better[0] if better else baseline)


def _named(engine: Engine) -> str:
    return f"'{engine.name}'" if " " in engine.name else engine.name
