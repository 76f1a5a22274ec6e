"""Decide whether the launcher starts a run over that has failed before its first checkpoint.

A start-over begins a new event log, so the environment carries what the next driver must know of the earlier ones.
"""

from __future__ import annotations

import os
from argparse import Namespace

from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.initial_weights import initial_weights_variable
from trainer_hooks.frameworks.checkpoints.roles import options_by_role, overwrite_each_other
from trainer_hooks.frameworks.settings import option

#: Holds the rollouts in which the earlier drivers have failed, separated by spaces.
_FAILED_ROLLOUTS = "TRAINER_HOOKS_FAILED_ROLLOUTS"


class CannotStartOver(Exception):
    """The message is a sentence with a trailing space, or empty if `explain_loss` gives the reason."""


def plan_start_over(args: Namespace, history: History, *, has_begun: bool) -> dict[str, str]:
    """Return the environment variables with which the same command starts the run over. Raises CannotStartOver.

    A run that never saves would lose all its training at every failure. One that has not trained a step, or fails in one
    rollout twice, probably has a cause that a restart does not remove.

    Args:
        has_begun: False if this driver has failed in its start, and so in no rollout.
    """
    saves = option(args, "save") and (option(args, "save_interval") or option(args, "recovery_save_interval"))
    can_resume_later = saves and not overwrite_each_other(options_by_role(args))
    weights = initial_weights_variable(args)
    has_trained = history.trained or _FAILED_ROLLOUTS in os.environ
    if not (can_resume_later and has_trained and weights and history.began_with_weights and history.is_unsaved(args)):
        raise CannotStartOver("")
    failed = os.environ.get(_FAILED_ROLLOUTS, "").split()
    if has_begun:
        rollout = str(max(history.covered, default=-1) + 1)
        if rollout in failed:
            raise CannotStartOver(f"It has failed in rollout {rollout} twice, so it does not start over again. ")
        failed.append(rollout)
    return weights | {_FAILED_ROLLOUTS: " ".join(failed)}
