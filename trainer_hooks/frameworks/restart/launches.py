"""What the launcher calls for a run with trainer cells: before its script starts, and after that script has failed."""

from __future__ import annotations

import atexit
import copy
import os
import sys
from argparse import Namespace
from typing import Any, NoReturn

from trainer_hooks.frameworks.checkpoints.directories import is_full
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.driver.growth import MoreGpus
from trainer_hooks.frameworks.restart.failed_nodes import avoid_failed_nodes
from trainer_hooks.frameworks.restart.failed_start import note_failed_start
from trainer_hooks.frameworks.restart.last_save import save_live_state
from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.restart.relaunch import grow, leave, restart
from trainer_hooks.frameworks.restart.resize import fit_to_cluster
from trainer_hooks.frameworks.restart.start_clock import start_clock
from trainer_hooks.frameworks.restart.wandb_outage import outlast_wandb_outages
from trainer_hooks.frameworks.restart_state import RestartState
from trainer_hooks.frameworks.settings import option

#: The options of this process's run with trainer cells, once the script has parsed them.
_cell_runs: list[Namespace] = []


def watch_launch(args: Namespace) -> None:
    """Make `handle_failure` restart this run. Call this before a resume changes the load options in `args`."""
    _cell_runs.append(copy.copy(args))
    if option(args, "use_wandb"):
        outlast_wandb_outages(args)


def choose_gpus(framework: str, args: Namespace, *, resumes: bool, is_command: bool) -> None:
    """Fit a resumed or restarted run to the free GPUs, keep it off the nodes on which it has failed, and time its start.

    Args:
        is_command: Whether the launcher can run this process again. Otherwise a run that shrinks could not grow back,
            and nothing may end a start that hangs.
    """
    if is_command and (resumes or RestartState.current().is_restart):
        fit_to_cluster(args)

    def time_start(group: Any) -> None:
        if is_command:
            atexit.register(start_clock.stop)
            start_clock.watch(group, args.cell_start_timeout, _end_hung_start)

    avoid_failed_nodes(framework, args, time_start)


def _end_hung_start(error: Exception) -> NoReturn:
    """Restart or end the run from the start clock's thread, which no exception could do."""
    try:
        handle_failure(error)
    except BaseException as end:
        print(end, file=sys.stderr)
    leave(lambda: os._exit(1))


def handle_failure(error: Exception) -> None:
    """Restart the run if that can help after the script's `error`. Return if the caller should report `error` itself.

    Raises:
        SystemExit: A restart could help, but the run cannot have one. The message says what to do.
    """
    if not _cell_runs:
        return
    args = _cell_runs[-1]
    if isinstance(error, MoreGpus):
        grow()
    failure = note_failed_start(args, error)
    save_live_state(failure)
    if fatal_loss(failure):
        restart(args, failure)
    _note_full_disk(args, error)
    sys.stderr.write(RestartState.current().reminder)


def _note_full_disk(args: Namespace, error: Exception) -> None:
    """Add a note to `error` if the disk of a --save directory is full, because torch reports only a stream error."""
    directories = [option(role_args, "save") for role_args in (args, *options_by_role(args).values())]
    if full := next(filter(is_full, dict.fromkeys(filter(None, directories))), None):
        error.add_note(
            f"error: The disk of --save {full} is full. Free space there, or pass a --save on another disk. The same "
            f"command with --output-dir {args.output_dir} then resumes from the last complete checkpoint."
        )
