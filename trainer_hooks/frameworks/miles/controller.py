"""Miles' trainer controller in a run with an event log. Its worker manager imports this class by name."""

from __future__ import annotations

from typing import Any

import ray
from miles.ray.train.group import TrainerController

from megatron_rollout.patches import Original
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.miles.targets import MilesTargets


class DiagnosingController(TrainerController):
    """Tells the driver why the last cell has failed. Ray does not carry the cause of an exception."""

    def __init__(self, **options: object) -> None:
        super().__init__(**options)

        @MilesTargets.kill_rank.wrapper()
        def kill_busy_rank(original: Original, handle: Any) -> object:
            """End the peers of a failed rank at once. Blocked in a collective, they would not hear Miles' request."""
            ray.kill(handle._actor_handle, no_restart=True)
            return original(handle)

    def _make_all_cells_failed_error(self, message: str, *, cause: BaseException | None = None) -> Exception:
        error: Exception = super()._make_all_cells_failed_error(first_line(cause) if cause else message, cause=cause)
        vars(error)["diagnosis"] = diagnose(cause)
        return error
