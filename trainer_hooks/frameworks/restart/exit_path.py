"""The one way in which a launch with trainer cells ends early: it saves, logs its cause, and restarts if that can help."""

from __future__ import annotations

import atexit
import contextlib
import signal
import sys
import threading
import traceback
from argparse import Namespace
from dataclasses import replace

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.failures import save_traceback
from trainer_hooks.frameworks.checkpoints.directories import is_full
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.driver.growth import MoreGpus, PlannedRestart
from trainer_hooks.frameworks.driver.live_groups import live_groups
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.restart.failed_start import note_failed_start
from trainer_hooks.frameworks.restart.last_save import save_live_state
from trainer_hooks.frameworks.restart.losses import fatal_loss, loses_trainers
from trainer_hooks.frameworks.restart.relaunch import restart, restart_as_planned
from trainer_hooks.frameworks.restart.start_clock import start_clock
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.stop import STOPPED
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.ending import Ending, log_ending
from trainer_hooks.stop.listener import listener

#: The signal handlers stay until the process ends, and the requests until the cells have.
_signals, _requests = contextlib.ExitStack(), contextlib.ExitStack()


def listen_for_stops(args: Namespace) -> None:
    """Let Ctrl-C, SIGTERM and `megatron-rollout stop` lead to `end_launch`. Call this in the main thread."""
    _signals.enter_context(listener.handling_signals())
    _requests.enter_context(listener.accepting_requests(args.output_dir))
    atexit.register(_requests.close)

    @wrapper_of("ray", "init")
    def init_and_keep_handler(original: Original, *arguments: object, **options: object) -> object:
        """Keep our handler of SIGTERM, which Ray replaces with one that exits in the middle of a step."""
        handler = signal.getsignal(signal.SIGTERM)
        try:
            return original(*arguments, **options)
        finally:
            if threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, handler)


def set_deadline(args: Namespace) -> None:
    """Obey --stop-by, also in the restarts of this launch. Call this after `listen_for_stops`."""
    state = RestartState.current()
    deadline.set(stop_by := state.stop_by or view(args).stop_by)
    replace(state, stop_by=stop_by).make_current()


def end_launch(args: Namespace, error: BaseException | None, *, is_command: bool) -> None:
    """End a launch whose script has raised `error`, or has returned. Return if the caller should go on as it would alone.

    Args:
        is_command: Whether this process may be ended or run again.

    Raises:
        SystemExit: The command was stopped. Or a restart could help, but the run cannot have one.
    """
    listener.begin_exit()
    start_clock.stop()
    if error is None or (isinstance(error, SystemExit) and not error.code):
        if live_groups and all(group.next_rollout < view(group.args).num_rollout for group in live_groups.values()):
            _log(args, Ending("stopped", "its own script"))
        return
    failure = error
    if is_command and isinstance(error, Exception) and not (listener.cause or isinstance(error, PlannedRestart)):
        failure = note_failed_start(args, error)
    saved, unsaved = save_live_state(failure)
    if cause := listener.cause_of(error):
        if isinstance(error, Exception):
            save_traceback(error, args.output_dir)
        _log(args, ending := Ending("failed" if listener.has_failed else "stopped", cause, saved, unsaved))
        print(ending.describe(), file=sys.stderr)
        if is_command:
            raise SystemExit(1 if listener.has_failed else STOPPED)
        return
    ending = Ending("failed", fatal_loss(failure) or first_line(error), saved, unsaved)
    if outcome := ending.describe_save():
        print(outcome, file=sys.stderr)
    if is_command and isinstance(failure, Exception):
        _restart_if_it_helps(args, failure, ending)
    if Run.current is not None or RestartState.current().is_restart:  # A refused command leaves the run as it is.
        if note := _full_disk_note(args):
            error.add_note(note)
        save_traceback(error, args.output_dir)
        _log(args, ending)
    sys.stderr.write(RestartState.current().reminder)


def _restart_if_it_helps(args: Namespace, failure: Exception, ending: Ending) -> None:
    def log(restarts: bool, pause_s: float = 0.0) -> None:
        _log(args, replace(ending, outcome="restarting") if restarts else ending)
        if not restarts:
            return
        deadline.require("restart", pause_s=pause_s)
        if listener.cause:
            _log(args, stopped := replace(ending, outcome="stopped", cause=listener.cause))
            print(f"{stopped.describe()} It would have restarted, because {ending.cause}.", file=sys.stderr)
            raise SystemExit(STOPPED)
        _requests.close()  # A later request is for the next launch.

    if planned := failure if isinstance(failure, MoreGpus) else _retune(args, failure):
        if isinstance(failure, PlannedRestart):  # Growth repairs a failure, and so counts toward its cost.
            ending = replace(ending, cause=str(failure), planned=not isinstance(failure, MoreGpus) or None)
        log(restarts=True)
        restart_as_planned(str(planned))
    if fatal_loss(failure):
        if note := _full_disk_note(args):  # A failed save may have ended the last cell.
            print(note, file=sys.stderr)
        restart(args, failure, log)


def _retune(args: Namespace, failure: Exception) -> PlannedRestart | None:
    """Log what --tune-memory changes in the next launch, and return the reason if the run restarts for that."""
    tuning, run, is_planned = MemoryTuning.current, Run.current, isinstance(failure, PlannedRestart)
    if tuning is None or run is None or (not is_planned and start_clock.has_lost_node()):  # That explains any death.
        return None
    text = "".join(traceback.format_exception(failure))
    tuning.note_failure(text, of_server=isinstance(failure, NoLiveEngines), of_trainer=loses_trainers(failure))
    tuning.record(run.log)
    # Without the event on disk, these restarts would repeat without an end.
    if tuning.change is None or not run.log.flush() or (tuning.change.flags and not is_planned):
        return None
    if not is_planned:
        print(f"The run failed: {first_line(failure)}{save_traceback(failure, args.output_dir)}", file=sys.stderr)
    return tuning.restart()


def _log(args: Namespace, ending: Ending) -> None:
    if Run.current is not None:
        Run.current.end_launch(ending)
    else:  # The cells open the log.
        log_ending(args.output_dir, ending)


def _full_disk_note(args: Namespace) -> str:
    """Return a note if the disk of a --save directory is full, because torch reports only a stream error."""
    directories = [view(role_args).save for role_args in (args, *options_by_role(args).values())]
    if not (full := next(filter(is_full, dict.fromkeys(filter(None, directories))), None)):
        return ""
    elsewhere, more = "pass a --save on", f" with --output-dir {args.output_dir}"
    if view(args).run_dir:
        elsewhere, more = "move --run-dir to", ""
    return (
        f"error: The disk of --save {full} is full. Free space there, or {elsewhere} another disk. The same "
        f"command{more} then resumes from the last complete checkpoint. If the disk has room for only one "
        "checkpoint, add --recovery-save-interval 0."
    )
