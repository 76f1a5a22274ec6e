"""Exchange metrics between the driver and the RL framework's trackers, once per rollout.

The driver knows the run's health, and one rank of each cell knows the losses and is connected to the trackers (W&B,
TensorBoard and others). One call sends the health to the trackers and brings back the losses for the dashboard.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

import ray

from trainer_hooks.events.log import Event, EventLog
from trainer_hooks.events.metrics_file import MetricsWriter
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.checkpoints.role_trainer import RoleTrainer
from trainer_hooks.frameworks.metrics.phases import PHASES, TRAINER_TIMES
from trainer_hooks.frameworks.metrics.server_status import ServerStatus
from trainer_hooks.samples.zero_advantages import SHARE, StepTimes

logger = logging.getLogger(__name__)

_FINISH_S = 30.0
CHECKPOINT_AGE = "perf/checkpoint_age"


class RunTracker:
    """Computes the run's health from the event log, and appends one line per rollout to `metrics.jsonl` beside the log."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._metrics = MetricsWriter(log.path.parent)
        self._health = RunHealth()
        self._status = ServerStatus()
        self._lock = threading.Lock()
        self._row: dict[str, float] = {}
        self._times: dict[str, float] = {}
        self._generation_s = 0.0
        self._roles: set[str] = set()
        #: When this launch began, and when it has last completed a checkpoint of each role.
        self._began = time.monotonic()
        self._saved_at: dict[str, float] = {}
        self._trained_roles: list[str] = []
        for event in log.recovered:
            self._health.see(event)
        log.listeners.append(self._see)

    def report(self, group: RoleTrainer, rollout_id: int, derive: Callable[[], Mapping[str, float]] = dict) -> None:
        """Collect the metrics of a group that has trained a rollout. After the last group, publish them.

        `derive` returns further entries for `metrics.jsonl`. It is called once `step_times` describes this rollout.
        """
        self._times = {}
        self._roles.discard(group.role)
        with self._lock:
            health = {} if self._roles else self._health.metrics() | {CHECKPOINT_AGE: self._checkpoint_age()}
        if health and SHARE in self._row:
            health[SHARE] = self._row[SHARE]
        for cell in group.live:
            results, _ = group.by_cell(
                [cell], lambda _, actor: actor.exchange_metrics.remote(rollout_id, health), group.timeouts.progress_s
            )
            if means := next(filter(None, results.get(cell.index, ())), None):
                for fields in means.pop(PHASES, ()):
                    self._log.append("phase", **fields)
                self._times = {name: means.pop(name) for name in TRAINER_TIMES if name in means}
                self._row.update(means)
            if results:
                break
        self._row.update(derive())
        if health:
            with optional_file(self._metrics.path):
                self._metrics.append({"rollout_id": rollout_id, **self._row, **health})

    def _checkpoint_age(self) -> float:
        """Return the seconds of this launch that a failure of all cells would cost now."""
        times = (self._saved_at.get(role, self._began) for role in self._trained_roles)
        return time.monotonic() - min(times, default=self._began)

    def step_times(self) -> StepTimes:
        """Return the durations of the last reported rollout's parts, from the framework's timers. Missing ones are 0."""
        times = (self._times.get(name, 0.0) for name in TRAINER_TIMES)
        step_s, trainer_s, reference_s, old_s, training_s, *offload_s = times
        passes_s = reference_s + old_s + training_s
        return StepTimes(step_s, self._generation_s, passes_s, reference_s, old_s, sum(offload_s), trainer_s)

    def rollout_status(self) -> dict[str, Any]:
        """Return the servers' part of the control API's status. It is safe to call from any thread."""
        with self._lock:
            return self._status.fields()

    def report_exclusions(self) -> None:
        """Warn at the end of the run about the GPUs that were excluded or had failures."""
        self._health.report_exclusions()

    def _see(self, event: Event) -> None:
        with self._lock:
            self._health.see(event)
            self._status.see(event)
        if event.kind == "accepted":
            self._roles, self._trained_roles = set(event["roles"]), event["roles"]
            means = "reward", "response_length", "zero_advantage_share"
            self._row = {f"rollout/{key}": event[key] for key in means if key in event.fields}
        elif event.kind == "checkpoint":
            self._saved_at |= dict.fromkeys(event["steps"], time.monotonic())
        elif event.kind == "generation_ended" and not event["evaluation"]:
            self._generation_s = event["seconds"]


def finish_wandb_on_ranks(group: RoleTrainer, timeout_s: float = _FINISH_S) -> None:
    """Let the live ranks flush their W&B runs before they are killed. A failure only gives a warning."""
    calls = [actor.finish_wandb.remote() for cell in group.live for actor in cell.actors]
    deadline = time.monotonic() + timeout_s
    for call in calls:
        try:
            ray.get(call, timeout=max(0.1, deadline - time.monotonic()))
        except ray.exceptions.RayError as error:
            logger.warning("W&B may lack the last metrics of the %s: %s", group.role, error)
