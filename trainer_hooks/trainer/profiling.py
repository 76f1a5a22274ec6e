"""`--profile`: collect the spans of all processes into one Chrome trace."""

from __future__ import annotations

import argparse
import json
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.runtime.directories import write_atomically
from megatron_rollout.runtime.ray_utils import get
from megatron_rollout.runtime.tracing import Span, take_spans
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.failures import optional_file
from trainer_hooks.trainer.step.driver import ModelGroup

logger = logging.getLogger(__name__)

#: Seconds to wait for the spans of all processes.
_ANSWER_S = 30.0


class Profile:
    """Write timeline.json for the rollouts from `--profile-step-start` up to, but excluding, `--profile-step-end`."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._start, self._end = args.profile_step_start, args.profile_step_end
        self._wanted = args.profile
        self._args = args
        self.path = Path(args.output_dir) / "timeline.json"

    def resumed(self, rollout_id: int) -> None:
        """Move the start of the profiled range to `rollout_id`, where the run resumes, if the range began before that."""
        self._start = max(self._start, rollout_id)
        if self._wanted and self._start >= self._end:
            self._wanted = False
            cause = f"the run resumes at rollout {rollout_id}, but --profile-step-end is {self._end}"
            logger.warning("--profile writes no timeline: %s", cause)

    def reached(self, rollout_id: int, groups: Mapping[str, ModelGroup], rollouts: Mapping[int, RolloutCell]) -> None:
        """Start or finish the timeline at the boundary before `rollout_id`. `groups` holds the trainer cells by role."""
        if self._wanted and rollout_id == self._start:
            self._collect(groups, rollouts)  # Discard the earlier spans.
        elif self._wanted and rollout_id == self._end:
            trace = json.dumps(chrome_trace(self._collect(groups, rollouts)))
            with optional_file(self.path):
                write_atomically(self.path, trace)

    def _collect(
        self, groups: Mapping[str, ModelGroup], rollouts: Mapping[int, RolloutCell]
    ) -> list[tuple[str, list[Span]]]:
        """Return (process name, spans) for each process that responds. A dead one is skipped with a warning."""
        from ray.exceptions import RayError

        processes = []
        for role, group in groups.items():
            kind = "critic cell" if role == "critic" else "cell" if self._args.colocate else "trainer cell"
            processes += [(f"{kind} {c.index}, rank {r}", a) for c in group.live for r, a in enumerate(c.actors)]
        if self._args.rollout_backend == "megatron" and not self._args.colocate:
            cells = sorted(rollouts.items())
            processes += [(f"server {i}, rank {r}", a) for i, c in cells for r, a in enumerate(c.actors)]
        answers = [(name, actor.take_timeline.remote()) for name, actor in processes]
        timelines, deadline = [("driver", take_spans())], time.monotonic() + _ANSWER_S
        for name, answer in answers:
            try:
                timelines.append((name, get([answer], max(0.0, deadline - time.monotonic()))[0]))
            except (RayError, TimeoutError) as error:
                logger.warning("--profile: the timeline lacks %s: %s", name, first_line(error))
        return timelines


def chrome_trace(processes: Iterable[tuple[str, Sequence[Span]]]) -> dict[str, Any]:
    """Convert spans to the Chrome Trace Event Format, with one thread per track."""
    events: list[dict[str, Any]] = []
    for pid, (name, spans) in enumerate(processes):
        events.append({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": name}})
        events.append({"ph": "M", "name": "process_sort_index", "pid": pid, "args": {"sort_index": pid}})
        tracks = {track: tid for tid, track in enumerate(dict.fromkeys(span.track for span in spans))}
        for track, tid in tracks.items():
            events.append({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": track}})
        for record in spans:
            where = {"pid": pid, "tid": tracks[record.track]}
            when = {"ts": record.begin * 1e6, "dur": (record.end - record.begin) * 1e6}
            events.append({"ph": "X", "name": record.name, **where, **when, "args": record.details})
    return {"traceEvents": events, "displayTimeUnit": "ms"}
