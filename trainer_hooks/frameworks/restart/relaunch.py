"""Restart the launcher after a failure that cells cannot absorb, such as the death of all of them.

The driver replaces its own process with the same command. That ends its Ray job, which frees all actors and GPUs, while
`ray job submit` or a batch scheduler still sees one running process. The new driver resumes like any other launch.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn

from megatron_rollout.patches import require
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.failures import save_traceback
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.restart import pause
from trainer_hooks.frameworks.restart.losses import failure_of
from trainer_hooks.frameworks.restart.policy import decide
from trainer_hooks.frameworks.restart.progress import progress_of
from trainer_hooks.runs.live_runs import driver_marks
from trainer_hooks.stop import REQUEST, STOPPED
from trainer_hooks.stop.listener import listener

#: The environment at launch. Trackers such as wandb later add the addresses of helpers that do not survive a restart.
_ENVIRONMENT = dict(os.environ)
#: How long the exit handlers may take. A tracker's waits for as long as its service is down.
_EXIT_S = 60.0


def restart(
    args: Namespace, error: Exception, log: Callable[[bool, float], None] = lambda restarts, pause_s: None
) -> NoReturn:
    """Run this process's command again, so that it resumes from the last checkpoint, or starts over before the first.

    Args:
        log: Called with whether the run restarts and the seconds of its pause, before it does or ends.

    Raises:
        SystemExit: The run can do neither, or has used up its restarts. The message says what to do.
    """
    state = replace(RestartState.current(), output_dir=args.output_dir)
    failure = failure_of(error, save_traceback(error, args.output_dir))
    decision = decide(state, failure, progress_of(args), args.max_run_restarts)
    log(decision.state is not None, 60 * decision.pause_minutes)
    if decision.state is None:
        raise SystemExit(f"error: {decision.message}")
    print(decision.message, file=sys.stderr)
    command = _command(state)
    if decision.pause_minutes:
        request = os.path.join(args.output_dir, REQUEST)
        command = pause.before(command, 60 * decision.pause_minutes, decision.state.reminder, request)
    _replace_process(command, decision.state.variables())


def restart_as_planned(reason: str) -> NoReturn:
    """Restart the run on more GPUs or with other flags. --max-run-restarts does not count this."""
    print(f"Restarting from the last checkpoint, because {reason}.", file=sys.stderr)
    state = RestartState.current()
    _replace_process(_command(state), replace(state, is_restart=True).variables())


def _command(state: RestartState) -> list[str]:
    """Return this process's command. That of a user may lack --output-dir, and would then begin another run."""
    return [sys.executable, *sys.orig_argv[1:], *([] if state.is_restart else ["--output-dir", state.output_dir])]


def _replace_process(command: list[str], variables: dict[str, str]) -> NoReturn:
    """End the cells and the Ray job, and execute `command` in this process with additional environment `variables`."""

    def execute() -> NoReturn:
        if listener.cause:  # A signal has come while the exit handlers ran.
            os._exit(STOPPED)
        for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *driver_marks}:
            with contextlib.suppress(OSError):
                os.set_inheritable(descriptor, False)  # Native libraries leave their sockets inheritable.
        os.execve(command[0], command, _ENVIRONMENT | variables)

    leave(execute)


def leave(end: Callable[[], NoReturn]) -> NoReturn:
    """Run the exit handlers for at most a minute, and then `end`, which ends or replaces the process from any thread."""

    def give_up() -> NoReturn:
        with contextlib.suppress(OSError):  # A blocked handler may hold the lock of `sys.stderr`.
            os.write(2, f"The exit handlers have not finished within {_EXIT_S:g} s, and are abandoned.\n".encode())
        end()

    node = require("ray._private.worker", "_global_node", reason="A restart shuts Ray down only to stop its own node.")
    if not (node and node.is_head()):  # A shutdown can crash the process while another thread calls Ray.
        atexit.unregister(ray.shutdown)
    deadline = threading.Timer(_EXIT_S, give_up)
    deadline.start()
    try:
        atexit._run_exitfuncs()  # Stop the cells and flush the trackers.
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        deadline.cancel()
    end()
