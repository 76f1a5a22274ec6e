"""Bound the time that a recorded rollout would have taken without its tools and rewards, which a replay leaves out."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from trainer_hooks.compare.dumps import RunSettings

#: The spans of slime's trace for a group's part in one rollout, and for a request.
_GROUP, _REQUEST = "generate_and_rm_group", "sglang_generate"


@dataclass(frozen=True)
class RecordedTime:
    """The duration of one recorded rollout, in seconds.

    Attributes:
        whole_s: With its tools and rewards.
        least_s, most_s: Its generation alone lies between these. `least_s` is 0 if waits may have taken all the time.
    """

    whole_s: float
    least_s: float
    most_s: float


class Traces:
    """Collects the request times in the traces of a rollout's samples. Only slime's samples have traces."""

    def __init__(self) -> None:
        self._began = math.inf
        self._ended = -math.inf
        self._requests: list[tuple[float, float]] = []
        self._longest_sample_s = 0.0
        self._has_all_requests = True
        self._has_conversations = False

    def add(self, sample: Mapping[str, Any], turns: int) -> None:
        """Record the request times in a sample's trace. The trace is complete if it has at least `turns` requests."""
        trace = sample.get("trace")
        traced = trace.get("events") if isinstance(trace, dict) else None
        events = [
            event for event in traced or () if isinstance(event, dict) and isinstance(event.get("ts"), int | float)
        ]

        def times(name: str, kind: str) -> list[float]:
            return [
                event["ts"] for event in events if str(event.get("name")).startswith(name) and event.get("type") == kind
            ]

        if events:
            # A sample of a partial rollout also has the events of earlier rollouts.
            began = max(times(_GROUP, "span_start"), default=events[0]["ts"])
            events = [event for event in events if event["ts"] >= began]
            self._began = min(self._began, began)
            self._ended = max(self._ended, *(event["ts"] for event in events))
        starts, ends = times(_REQUEST, "span_start"), times(_REQUEST, "span_end")
        if len(starts) != len(ends) or len(starts) < turns:
            self._has_all_requests = False
            return
        requests = list(zip(starts, ends, strict=True))
        self._requests += requests
        self._longest_sample_s = max(self._longest_sample_s, _covered_s(requests))
        self._has_conversations |= len(requests) > 1

    def time(self, settings: RunSettings | None) -> RecordedTime | None:
        """Return the rollout's time, or None if neither the traces nor the dump's `settings` show it."""
        whole_s = settings.seconds if settings else self._ended - self._began
        if whole_s <= 0:
            return None
        if not (self._requests and self._has_all_requests):
            is_all_generation = settings is not None and not settings.may_wait
            return RecordedTime(whole_s, whole_s if is_all_generation else 0.0, whole_s)
        busy_s = _covered_s(self._requests)
        # Tools spread the requests of conversations over time, so a replay has larger batches and may end sooner.
        least_s = self._longest_sample_s if self._has_conversations else busy_s
        if settings is not None and not settings.dropped_groups:
            return RecordedTime(whole_s, least_s, busy_s)
        # The dump lacks the requests of dropped groups, which may have filled the gaps.
        return RecordedTime(whole_s, least_s, max(end for _, end in self._requests) - self._began)


def _covered_s(spans: Iterable[tuple[float, float]]) -> float:
    """Return the time that lies within at least one of the spans."""
    total = 0.0
    reached = -math.inf
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total
