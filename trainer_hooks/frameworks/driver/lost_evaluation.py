"""Tell which evaluations a launch must run. The scripts evaluate after they save, so no checkpoint covers that."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path

from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints.log_replay import readable_events
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.stop.deadline import deadline

logger = logging.getLogger(__name__)


def require_time(args: Namespace, next_rollout: int, *, is_start: bool = False) -> None:
    """Stop for --stop-by, unless `next_rollout` and the evaluation before it can finish. A resume makes up for both."""
    works = ["evaluation"] if not is_start and _is_due(args, next_rollout - 1) else []
    if next_rollout < view(args).num_rollout:
        works.append("rollout")
    deadline.require(*works)


def skip_finished_evaluation(args: Namespace) -> None:
    """Keep an automatic restart from evaluating before it trains, once the run has. `lost_evaluation` then decides."""
    if RestartState.current().is_restart and _logs_evaluations(args):
        events = readable_events([Path(args.output_dir, "events.jsonl")])
        if any(event.kind == "generation_ended" and event["evaluation"] for event in events):
            args.skip_eval_before_train = True


def lost_evaluation(args: Namespace, earlier: Iterable[Event], first_rollout: int) -> int | None:
    """Return the number of the evaluation with which this launch must begin, and announce it. Otherwise return None."""
    if not is_evaluation_lost(args, earlier, first_rollout - 1):
        return None
    logger.warning("The evaluation after rollout %d has not finished, so it runs now.", first_rollout - 1)
    return first_rollout - 1


def is_evaluation_lost(args: Namespace, earlier: Iterable[Event], rollout: int) -> bool:
    """Return whether the `earlier` launches have trained `rollout`, and have not finished the evaluation after it."""
    if not _logs_evaluations(args) or (rollout + 1 < view(args).num_rollout and adapter().evaluates_at_start(args)):
        return False
    logged = _logged_after(earlier, rollout)
    return logged is not None and "generation_ended" not in logged and (bool(logged) or _is_due(args, rollout))


def _logs_evaluations(args: Namespace) -> bool:
    """Evaluations of snapshots overlap the training, so the log cannot tell which weights they had."""
    options = view(args)
    return bool(options.eval_interval) and not (options.eval_uses_snapshots or options.debug_train_only)


def _is_due(args: Namespace, rollout: int) -> bool:
    """Return whether the script waits for an evaluation after a rollout."""
    if not _logs_evaluations(args):
        return False
    options = view(args)
    epochs = None if Settings(args).ignores_epochs else options.num_epoch
    periods = options.eval_interval, epochs and options.num_rollout // epochs
    is_due = any(period and (rollout + 1) % period == 0 for period in periods)
    return is_due or (adapter().evaluates_last_rollout and rollout + 1 == options.num_rollout)


def _logged_after(events: Iterable[Event], rollout: int) -> set[str] | None:
    """Return the kinds of the events about evaluations of the weights after `rollout`, or None if it was not trained.

    An evaluation's own number cannot tell, because the one before training also has the number of a rollout.
    """
    kinds: set[str] | None = None
    trained = -1
    for event in events:
        if event.kind == "committed":
            trained = event["rollout_id"]
            kinds = set() if trained == rollout else kinds
        elif event.kind == "restored":
            trained = max((step[0] for step in event["steps"].values() if step), default=-1)
        elif event.get("evaluation") and trained == rollout and kinds is not None:
            kinds.add(event.kind)
    return kinds
