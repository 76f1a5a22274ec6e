"""Miles' trainer controller in a run with an event log. Its worker manager imports this class by name."""

from __future__ import annotations

from miles.ray.train.group import TrainerController

from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.health import first_line


class DiagnosingController(TrainerController):
    """Tells the driver why the last cell has failed. Ray does not carry the cause of an exception."""

    def _make_all_cells_failed_error(self, message: str, *, cause: BaseException | None = None) -> Exception:
        error: Exception = super()._make_all_cells_failed_error(first_line(cause) if cause else message, cause=cause)
        vars(error)["diagnosis"] = diagnose(cause)
        return error
