"""Tell whether a resume must repeat an evaluation. The scripts evaluate after they save, so no checkpoint covers that."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Iterable

from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

logger = logging.getLogger(__name__)


def lost_evaluation(args: Namespace, earlier: Iterable[Event], first_rollout: int) -> int | None:
    """Return the number of the evaluation with which this launch must begin, and announce it. Otherwise return None."""
    if not is_evaluation_lost(args, earlier, first_rollout - 1):
        return None
    logger.warning("The evaluation after rollout %d has not finished, so it runs now.", first_rollout - 1)
    return first_rollout - 1


def is_evaluation_lost(args: Namespace, earlier: Iterable[Event], rollout: int) -> bool:
    """Return whether the `earlier` launches have trained `rollout`, and have not finished the evaluation after it."""
    options = view(args)
    # Evaluations of snapshots overlap the training, so the log cannot tell which weights they had.
    if not options.eval_interval or options.eval_uses_snapshots or options.debug_train_only:
        return False
    if rollout + 1 < options.num_rollout and adapter().evaluates_at_start(args):
        return False
    logged = _logged_after(earlier, rollout)
    if logged is None or "generation_ended" in logged:
        return False
    epochs = None if Settings(args).ignores_epochs else options.num_epoch
    periods = options.eval_interval, epochs and options.num_rollout // epochs
    is_due = any(period and (rollout + 1) % period == 0 for period in periods)
    return is_due or bool(logged) or (adapter().evaluates_last_rollout and rollout + 1 == options.num_rollout)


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
