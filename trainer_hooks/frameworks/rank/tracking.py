"""A rank's side of the exchange of metrics with the driver, which `driver/tracking.py` describes."""

from __future__ import annotations

import logging
import math
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from statistics import fmean

from trainer_hooks.frameworks.metrics.phases import TRAINER_TIMES
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import LogMetrics

logger = logging.getLogger(__name__)


class RankTracker:
    """Keeps the current rollout's training metrics. `log` is the framework's function that writes to its trackers."""

    def __init__(self, log: LogMetrics) -> None:
        self._log = log
        self._rollout_id: int | None = None
        self._values: dict[str, list[float]] = defaultdict(list)

    def record(self, rollout_id: int, metrics: Mapping[str, float], step_key: str) -> None:
        """Keep the finite numbers that the framework logs for an optimizer step, and its `TRAINER_TIMES`."""
        if step_key != "train/step":
            self._values.update({name: [metrics[name]] for name in TRAINER_TIMES if name in metrics})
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
        options = view(args)
        if options.wandb_always_use_train_step:
            step = rollout_id * options.rollout_batch_size * options.n_samples_per_prompt // options.global_batch_size
        if health:
            try:
                self._log(args, {**health, "rollout/step": step}, "rollout/step")
            except Exception as error:  # The driver would mistake an exception for a failure of the cell.
                logger.warning("Could not send the goodput of rollout %d to the trackers: %s", rollout_id, error)
        return {name: fmean(values) for name, values in self._values.items()}


def finish_wandb() -> None:
    """Flush this rank's W&B run, if it has one. W&B buffers metrics, and a killed process loses them."""
    wandb = sys.modules.get("wandb")
    if wandb is not None and wandb.run is not None:
        wandb.finish()
