"""Exchange metrics between the driver and the RL framework's trackers, once per rollout.

The driver knows the run's health, and one rank of each cell knows the losses and is connected to the trackers (W&B,
TensorBoard and others). One call sends the health to the trackers and brings back the losses for the dashboard.
"""

from __future__ import annotations

import json
import logging
import math
import sys
import threading
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Hashable, Mapping
from contextlib import suppress
from statistics import fmean

import ray

from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.trainer_protocols import LogMetrics
from trainer_hooks.log import Event, EventLog
from trainer_hooks.run_health import RunHealth

logger = logging.getLogger(__name__)

_FINISH_S = 30.0


class RankTracker:
    """Keeps the current rollout's training metrics. `log` is the framework's function that writes to its trackers."""

    def __init__(self, log: LogMetrics) -> None:
        self._log = log
        self._rollout_id: int | None = None
        self._values: dict[str, list[float]] = defaultdict(list)

    def record(self, rollout_id: int, metrics: Mapping[str, float], step_key: str) -> None:
        """Keep the finite numbers that the framework logs for an optimizer step."""
        if step_key != "train/step":
            return
        if rollout_id != self._rollout_id:
            self._rollout_id = rollout_id
            self._values.clear()
        for name, value in metrics.items():
            with suppress(TypeError, ValueError, RuntimeError):  # A custom metric need not be a scalar.
                if name != step_key and math.isfinite(value):
                    self._values[name].append(float(value))

    def exchange(self, args: Namespace, rollout_id: int, health: Mapping[str, float]) -> dict[str, float]:
        """Log `health` and return the rollout's mean metrics. On ranks that do not log, do nothing and return {}."""
        if rollout_id != self._rollout_id:
            return {}
        step = rollout_id
        if option(args, "wandb_always_use_train_step"):
            step = rollout_id * args.rollout_batch_size * args.n_samples_per_prompt // args.global_batch_size
        if health:
            try:
                self._log(args, {**health, "rollout/step": step}, "rollout/step")
            except Exception as error:  # The driver would take an exception for a failure of the cell.
                logger.warning("Could not send the goodput of rollout %d to the trackers: %s", rollout_id, error)
        return {name: fmean(values) for name, values in self._values.items()}


class RunTracker:
    """Follows the event log in the driver, and writes one line of `metrics.jsonl` per rollout next to it."""

    def __init__(self, log: EventLog) -> None:
        self._path = log.path.with_name("metrics.jsonl")
        self._health = RunHealth()
        self._lock = threading.Lock()
        self._row: dict[str, float] = {}
        self._roles: set[str] = set()
        self._servers: dict[int, Hashable] = {}
        for event in log.recovered:
            self._health.see(event)
        log.listeners.append(self._see)
        with suppress(FileNotFoundError), open(self._path, "rb+") as file:  # A crash may have left a partial line.
            file.truncate(file.read().rfind(b"\n") + 1)

    def compare_servers(self, live: Mapping[int, Hashable]) -> None:
        """Count rollout cells whose deaths are not in the event log. `live` maps each live one to its incarnation."""
        changes = [("cell_dead", cell) for cell, known in self._servers.items() if live.get(cell) != known]
        for kind, cell in changes + [("cell_restarted", cell) for cell in live]:
            self._see(Event(-1, time.time(), kind, {"side": "rollout", "cell": cell}))
        self._servers = dict(live)
        with self._lock:
            self._health.servers.update(live)

    def report(self, group: TrainGroup, rollout_id: int) -> None:
        """Collect the metrics of a group that has trained a rollout. After the last group, publish them."""
        self._roles.discard(group.role)
        with self._lock:
            health = {} if self._roles else self._health.metrics()
        for cell in group.live:
            results, _ = group.by_cell(
                [cell], lambda _, actor: actor.exchange_metrics.remote(rollout_id, health), group.timeouts.progress_s
            )
            if means := next(filter(None, results.get(cell.index, ())), None):
                self._row.update(means)
            if results:
                break
        if health:
            try:
                with open(self._path, "a") as file:
                    file.write(json.dumps({"rollout_id": rollout_id, **self._row, **health}) + "\n")
            except OSError as error:
                logger.warning("Could not write the metrics of rollout %d to %s: %s", rollout_id, self._path, error)

    def report_exclusions(self) -> None:
        """Say at the end of the run which hardware needs attention."""
        self._health.report_exclusions()

    def _see(self, event: Event) -> None:
        with self._lock:
            self._health.see(event)
        if event.kind == "accepted":
            self._roles = set(event["roles"])
            self._row = {f"rollout/{key}": event[key] for key in ("reward", "response_length") if key in event.fields}


def finish_wandb() -> None:
    """Write out this rank's W&B run, if it has one. W&B buffers metrics, and a killed process loses them."""
    wandb = sys.modules.get("wandb")
    if wandb is not None and wandb.run is not None:
        wandb.finish()


def finish_wandb_on_ranks(group: TrainGroup, timeout_s: float = _FINISH_S) -> None:
    """Let the live ranks write out their W&B runs before they are killed. A failure only gives a warning."""
    calls = [actor.finish_wandb.remote() for cell in group.live for actor in cell.actors]
    ray.wait(calls, num_returns=len(calls), timeout=timeout_s)  # One rank's failure must not cut the others short.
    try:
        ray.get(calls, timeout=0)
    except ray.exceptions.RayError as error:
        logger.warning("W&B may lack the last metrics of the %s: %s", group.role, error)
