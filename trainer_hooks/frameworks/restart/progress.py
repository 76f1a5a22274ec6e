"""Read from the event log and the checkpoints where a failed run could go on."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, earlier_logs, readable_events
from trainer_hooks.frameworks.checkpoints.restart_state import options_digest
from trainer_hooks.frameworks.checkpoints.resume import describe_loss, find_start, read_run
from trainer_hooks.frameworks.restart.policy import Progress
from trainer_hooks.frameworks.seam.option_view import view


def progress_of(args: Namespace) -> Progress:
    """Return the progress of the failed run in --output-dir."""
    log, run, options = Path(args.output_dir, "events.jsonl"), read_run(args), view(args)
    if run.first is None:  # The run may have checkpoints on the same storage.
        remedy = "Check that storage, and then run the same command"
        return Progress(None, loss=f"It cannot restart, because its event log {log} cannot be read. {remedy}.")
    trained_with = LogReplay(readable_events([*earlier_logs(log), log])).trained_with
    has_trained, rollout = not trained_with.isdisjoint((options_digest(), None)), max(run.trained, default=0)
    try:
        start = find_start(args, run)
    except ConfigError as error:
        return Progress(None, rollout, has_trained, str(error))
    if start.resumes:
        return Progress(start.rollout, rollout, has_trained)
    # A run that never saves would lose everything at each failure, and a branch would begin with another checkpoint.
    saves = options.save and (options.save_interval or options.recovery_save_interval)
    may_start_over = saves and all(origin is None for origin, _ in run.origins.values())
    return Progress(-1 if may_start_over else None, rollout, has_trained, describe_loss(args, run))
