"""Restart the launcher after a failure that cells cannot absorb, such as the death of all of them.

The driver replaces its own process with the same command. That ends its Ray job, which frees all actors and GPUs, while
`ray job submit` or a batch scheduler still sees one running process. The new driver resumes as `resume.py` describes.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from argparse import Namespace
from pathlib import Path
from typing import NoReturn

from megatron_rollout.patches import require
from megatron_rollout.ray_utils import ray
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.failures import save_traceback
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.refusals import explain_loss
from trainer_hooks.frameworks.restart.losses import RestartFailed, fatal_loss
from trainer_hooks.frameworks.restart.start_over import CannotStartOver, plan_start_over
from trainer_hooks.frameworks.server_losses import UpdateKeepsFailing
from trainer_hooks.log import iter_events

#: Holds "ROLLOUT:COUNT[:recovery]": the last restart's checkpoint, the restarts in a row, and if a recovery had failed.
_RESTARTS = "TRAINER_HOOKS_RESTARTS"
#: The environment at launch. Trackers such as wandb later add the addresses of helpers that do not survive a restart.
_ENVIRONMENT = dict(os.environ)


def is_restart() -> bool:
    """Return whether the launcher itself has run this command again. Such a command has worked before."""
    return _RESTARTS in os.environ


def restart(args: Namespace, error: Exception) -> NoReturn:
    """Run this process's command again, so that it resumes from the last checkpoint, or starts over before the first.

    Raises:
        SystemExit: The run can do neither, or --max-run-restarts is used up. The message says what to do.
    """
    failure = f"The run failed: {fatal_loss(error)}{save_traceback(error, args.output_dir)}."
    log = Path(args.output_dir, "events.jsonl")
    history = History(iter_events(log) if log.exists() else ())
    variables = {}
    if (rollout := history.resume_point(args)) is not None:
        origin = f"the checkpoint of rollout {rollout}"
    else:
        rollout, origin = -1, "the initial weights"
        try:
            variables = plan_start_over(args, history, has_begun=not isinstance(error, RestartFailed))
        except CannotStartOver as reason:
            raise SystemExit(f"error: {failure} {reason}{explain_loss(history, args)}") from None
    is_failed_recovery = isinstance(error, RecoveryTimeout | UpdateKeepsFailing | RestartFailed)
    restarts = _restarts_in_a_row(rollout, is_failed_recovery)
    if restarts >= args.max_run_restarts:
        how = "in a row, and has only reached" if is_failed_recovery and rollout >= 0 else "from"
        raise SystemExit(
            f"error: {failure} It was restarted {restarts} times {how} {origin}, the limit of --max-run-restarts. To "
            f"{'start over' if rollout < 0 else 'resume'}, run the same command with --output-dir {args.output_dir}."
        )
    plan = "Starting over" if rollout < 0 else "Resuming"
    print(f"{failure} {plan} from {origin} (restart {restarts + 1} of {args.max_run_restarts}).", file=sys.stderr)
    command = [sys.executable, *sys.orig_argv[1:], *([] if is_restart() else ["--output-dir", args.output_dir])]
    _replace_process(command, variables | {_RESTARTS: f"{rollout}:{restarts + 1}" + ":recovery" * is_failed_recovery})


def _restarts_in_a_row(rollout: int, is_failed_recovery: bool) -> int:
    """Return how often the run has been restarted without progress, now that it has the checkpoint of `rollout`.

    One rollout between two failed recoveries is no progress, because a lasting fault may let each restart get that far.
    """
    previous, count, *was_failed_recovery = os.environ.get(_RESTARTS, "0:0").split(":")
    tolerated = 1 if is_failed_recovery and was_failed_recovery else 0
    return int(count) if 0 <= rollout - int(previous) <= tolerated else 0


def grow() -> NoReturn:
    """Restart a run that had resumed on too few GPUs, so that it can use more. --max-run-restarts does not count this."""
    print("The run can use more GPUs now. Restarting from the checkpoint that was just saved.", file=sys.stderr)
    _replace_process([sys.executable, *sys.orig_argv[1:]], {_RESTARTS: os.environ.get(_RESTARTS, "0:0")})


def _replace_process(command: list[str], variables: dict[str, str]) -> NoReturn:
    """End the cells and the Ray job, and execute `command` in this process with additional environment `variables`."""
    node = require("ray._private.worker", "_global_node", reason="A restart shuts Ray down only to stop its own node.")
    if not (node and node.is_head()):  # A shutdown can crash the process while another thread calls Ray.
        atexit.unregister(ray.shutdown)
    atexit._run_exitfuncs()  # Stop the cells and flush the trackers.
    sys.stdout.flush()
    sys.stderr.flush()
    for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2}:
        with contextlib.suppress(OSError):
            os.set_inheritable(descriptor, False)  # Native libraries leave their sockets inheritable.
    os.execve(command[0], command, _ENVIRONMENT | variables)
