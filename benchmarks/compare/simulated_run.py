"""Record and replay three rollouts on modelled servers, and ask `compare` whether the replay is the recorded load.

A decode step takes a fixed time, and more for each sample in its batch. Rollouts and samples differ widely in length,
and the first rollout also warms up the servers.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainer_hooks.compare.budget import ROLLOUTS_PER_START, ROUNDS
from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.dumps import RunSettings
from trainer_hooks.compare.episode import Episode, Turn
from trainer_hooks.compare.mismatch import RecordedRun
from trainer_hooks.compare.recorded_time import Traces
from trainer_hooks.compare.recording import Recording
from trainer_hooks.compare.rounds import Round

ROLLOUT_NOISE = 0.03
_START_NOISE = 0.05
_DUMPS = 3
_SAMPLES_PER_NODE = 12
_STEP_S = 0.02

#: The tokens of each turn.
type Sample = Sequence[int]


@dataclass(frozen=True)
class Run:
    """What is recorded.

    Attributes:
        waits: "tools" between three turns, a "judge" after each answer, or "none".
        has_traces: Whether the dumps have the requests' times, as slime's do.
        nodes: The replay has one of them.
    """

    waits: str
    has_traces: bool
    nodes: int


def is_refused(rng: random.Random, run: Run, most_waiting: float, load: float = 1.0) -> bool:
    """Draw a run that waits for up to the share `most_waiting` of its time, and replay `load` times its work."""
    sample_s = _STEP_S * rng.choice((0.0, 0.1, 1.0))  # From servers that wait for memory to those that compute.
    waiting = 0.0 if run.waits == "none" else rng.uniform(0, most_waiting)
    rollouts = [_rollout(rng, run) for _ in range(_DUMPS)]
    recordings = [
        _record(rng, run, samples, sample_s, waiting, warm_up=rng.uniform(1, 4) if number == 0 else 1.0)
        for number, samples in enumerate(rollouts)
    ]
    replayed_s = [_generation_s(part, sample_s) for samples in rollouts for part in _by_node(samples)]
    rounds = []
    for first in range(0, ROUNDS * ROLLOUTS_PER_START, ROLLOUTS_PER_START):
        pace = load * rng.lognormvariate(0, _START_NOISE)
        times = [replayed_s[(first + number) % len(replayed_s)] for number in range(ROLLOUTS_PER_START)]
        replays = [Replay(seconds=pace * seconds * rng.lognormvariate(0, ROLLOUT_NOISE)) for seconds in times]
        rounds.append(Round(_SAMPLES_PER_NODE, {"sglang": replays}, first * _SAMPLES_PER_NODE))
    return any(RecordedRun("sglang", rounds, recordings).mismatches())


def _rollout(rng: random.Random, run: Run) -> list[Sample]:
    usual = 300 * rng.lognormvariate(0, 0.6)
    turns = 3 if run.waits == "tools" else 1
    samples = run.nodes * _SAMPLES_PER_NODE
    return [[math.ceil(usual * rng.lognormvariate(0, 0.6)) for _ in range(turns)] for _ in range(samples)]


def _by_node(samples: Sequence[Sample]) -> list[Sequence[Sample]]:
    return [samples[first : first + _SAMPLES_PER_NODE] for first in range(0, len(samples), _SAMPLES_PER_NODE)]


def _record(
    rng: random.Random, run: Run, samples: Sequence[Sample], sample_s: float, waiting: float, warm_up: float
) -> Recording:
    generation_s = max(_generation_s(part, sample_s) for part in _by_node(samples))
    wait_s = generation_s * waiting / (1 - waiting)
    pace = warm_up * rng.lognormvariate(0, ROLLOUT_NOISE)
    requests = []
    for part in _by_node(samples):
        pauses = [[rng.uniform(0, wait_s / (len(turns) - 1)) for _ in turns[1:]] for turns in part]
        requests += [[(pace * start, pace * end) for start, end in one] for one in _serve(part, pauses, sample_s)]
    whole_s = max(own[-1][1] for own in requests) + (wait_s if run.waits == "judge" else 0.0)
    traces = Traces()
    for own in requests:
        traces.add(_traced(own) if run.has_traces else {}, len(own))
    settings = RunSettings({}, "sglang", whole_s, dropped_groups=0, may_wait=run.waits != "none")
    groups = [[Episode(np.zeros(0), [Turn(0, tokens) for tokens in turns])] for turns in samples]
    return Recording(list(groups), time=traces.time(settings))


def _traced(requests: Sequence[tuple[float, float]]) -> dict[str, Any]:
    edges = (edge for span in requests for edge in zip(("span_start", "span_end"), span, strict=True))
    return {"trace": {"events": [{"name": "sglang_generate", "type": kind, "ts": at} for kind, at in edges]}}


def _generation_s(samples: Sequence[Sample], sample_s: float) -> float:
    """Without pauses, a server takes one step for each token of its longest sample."""
    return _STEP_S * max(map(sum, samples)) + sample_s * sum(map(sum, samples))


def _serve(
    samples: Sequence[Sample], pauses: Sequence[Sequence[float]], sample_s: float
) -> list[list[tuple[float, float]]]:
    """Return the start and the end of each sample's requests on one server. `pauses` has the seconds between them."""
    requests: list[list[tuple[float, float]]] = [[] for _ in samples]
    arrivals = [(0.0, number) for number in range(len(samples))]
    running: list[tuple[float, int, float]] = []  # The step at which each request ends, its sample and its start.
    now = steps = 0.0
    while arrivals or running:
        step_s = _STEP_S + sample_s * len(running)
        next_end = now + (running[0][0] - steps) * step_s if running else math.inf
        if arrivals and arrivals[0][0] <= next_end:
            arrival, number = heapq.heappop(arrivals)
            steps += (arrival - now) / step_s
            now = arrival
            heapq.heappush(running, (steps + samples[number][len(requests[number])], number, now))
            continue
        steps, number, start = heapq.heappop(running)
        now = next_end
        requests[number].append((start, now))
        if (done := len(requests[number])) < len(samples[number]):
            heapq.heappush(arrivals, (now + pauses[number][done - 1], number))
    return requests
