"""Recognize a launch that has failed in its start, and log the node that may be to blame."""

from __future__ import annotations

import contextlib
import logging
import re
from argparse import Namespace

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.diagnosis import Diagnosis, diagnose
from trainer_hooks.cells.supervision.health import first_line, node_of_actor
from trainer_hooks.events.log import LogInUse
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.driver.run import Run, run_of
from trainer_hooks.frameworks.restart.losses import StartFailed, is_refusal, names_an_option

logger = logging.getLogger(__name__)


def note_failed_start(args: Namespace, error: Exception) -> Exception:
    """Return a `StartFailed` if the script has raised `error` in its start, and a restart may help. Otherwise `error`."""
    if not ray.is_initialized() or (Run.current is not None and Run.current.has_begun):
        return error
    # The options of a restart have passed the framework's checks before, which an outage of the storage can make fail.
    if is_refusal(error) or (names_an_option(args, error) and not RestartState.current().is_restart):
        return error
    logger.error("The run has failed in its start.", exc_info=error)
    # Ray nests the errors of actors that have called each other, so the last one is the first that has failed.
    actors = re.findall(r"actor_id[=:] ?([0-9a-f]{32})", str(error))
    cause = diagnose(error).cause
    # The servers start before anything has opened the event log, which a restart needs.
    with contextlib.suppress(OSError, LogInUse):
        run = Run.current or run_of(args.output_dir, args.num_trainer_cells, args.check_weights, ())
        run.relocation.suspect([*map(node_of_actor, actors[-1:]), *getattr(error, "nodes", ())], cause)
    failure = StartFailed(f"it did not come up ({_innermost_line(error)})", Diagnosis(cause=cause))
    failure.__cause__ = error
    return failure


def _innermost_line(error: Exception) -> str:
    """Return the line of an error that names its cause. An actor whose constructor has failed quotes a whole traceback."""
    return str(error).strip().splitlines()[-1] if getattr(error, "actor_init_failed", False) else first_line(error)
