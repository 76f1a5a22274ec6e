"""Read from the event log and the checkpoints where a failed run could go on."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, earlier_logs, readable_events
from trainer_hooks.frameworks.checkpoints.refusals import explain_loss
from trainer_hooks.frameworks.checkpoints.restart_state import options_digest
from trainer_hooks.frameworks.restart.policy import Progress
from trainer_hooks.frameworks.seam.option_view import view


def progress_of(args: Namespace) -> Progress:
    """Return the progress of the failed run in --output-dir."""
    log = Path(args.output_dir, "events.jsonl")
    history = History(readable_events([log]))
    if history.first is None:  # The run may have checkpoints on the same storage.
        remedy = "Check that storage, and then run the same command"
        return Progress(None, loss=f"It cannot restart, because its event log {log} cannot be read. {remedy}.")
    trained_with = history.trained_with | LogReplay(readable_events(earlier_logs(log))).trained_with
    has_trained = not trained_with.isdisjoint((options_digest(), None))
    rollout = max(history.accepted, default=0)
    if (checkpoint := history.resume_point(args)) is not None:
        return Progress(checkpoint, rollout, has_trained)
    return Progress(-1 if _may_start_over(args, history) else None, rollout, has_trained, explain_loss(history, args))


def _may_start_over(args: Namespace, history: History) -> bool:
    """Return whether a run without a checkpoint starts over. One that never saves would lose everything at each failure."""
    options = view(args)
    saves = options.save and (options.save_interval or options.recovery_save_interval)
    return bool(saves) and history.began_with_weights and history.is_unsaved(args)
