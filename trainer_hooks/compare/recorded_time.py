"""Work out how long a recorded rollout took without its tools and rewards, which a replay leaves out."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

#: The spans of slime's trace for a group's part in one rollout, and for a request.
_GROUP, _REQUEST = "generate_and_rm_group", "sglang_generate"


class RecordedTime:
    """Collects the times of a rollout's samples."""

    def __init__(self) -> None:
        self._began = math.inf
        self._ended = -math.inf
        #: When the last sample would have ended if its requests had followed each other at once.
        self._generated = -math.inf
        self._longest_pause = 0.0

    def add(self, sample: Mapping[str, Any]) -> None:
        self._longest_pause = max(self._longest_pause, float(sample.get("non_generation_time") or 0))
        trace = sample.get("trace")
        traced = trace.get("events") if isinstance(trace, dict) else None
        events = [one for one in traced or () if isinstance(one, dict) and isinstance(one.get("ts"), int | float)]
        if not events:
            return

        def times(name: str, kind: str) -> list[float]:
            return [one["ts"] for one in events if str(one.get("name")).startswith(name) and one.get("type") == kind]

        # A sample of a partial rollout also has the events of earlier rollouts.
        began = max(times(_GROUP, "span_start"), default=events[0]["ts"])
        events = [one for one in events if one["ts"] >= began]
        self._began = min(self._began, began)
        self._ended = max(self._ended, *(one["ts"] for one in events))
        starts, ends = times(_REQUEST, "span_start"), times(_REQUEST, "span_end")
        if starts and len(starts) == len(ends):
            busy = sum(end - start for start, end in zip(starts, ends, strict=True))
            self._generated = max(self._generated, starts[0] + min(busy, max(ends) - starts[0]))

    def seconds(self, whole_s: float | None) -> float | None:
        """Return None if nothing is known. `whole_s` is the rollout's time with everything, if that was saved."""
        if self._generated > self._began:
            return self._generated - self._began
        # Without the requests' times, only the pauses that a generate function has reported can be left out.
        seconds = (self._ended - self._began if whole_s is None else whole_s) - self._longest_pause
        return seconds if seconds > 0 else None
