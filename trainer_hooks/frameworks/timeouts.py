"""The time limits of a slime or Miles run, from its options. A limit that the user has set is never shortened."""

from __future__ import annotations

import math
from argparse import Namespace

from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.supervision.limits import LONG_PROGRESS_S, LONG_SAVE_S, LearnedLimit
from trainer_hooks.frameworks.settings import option

#: The margins of the learned limits, in units of --cross-cell-timeout. They grow with the cost of a false alarm.
_PROGRESS_MARGIN = 1
_MANAGER_MARGIN = 2
_SAVE_MARGIN = 5
#: Seconds that every compilation gets. They begin to count once the cell's other ranks have ended their micro-batch.
_COMPILE_S = 310.0


def cell_timeouts(args: Namespace) -> CellTimeouts:
    """Return the timeouts of the trainer cells."""
    framework_timeout_s = 60.0 * (option(args, "distributed_timeout_minutes") or 10)
    progress_s = args.cell_progress_timeout or LONG_PROGRESS_S
    save_s = option(args, "cell_save_timeout")
    return CellTimeouts(
        last_cell_s=framework_timeout_s,
        attempt_s=max(CellTimeouts.attempt_s, framework_timeout_s),
        heartbeat_s=args.heartbeat_interval,
        heartbeat_misses=args.heartbeat_misses,
        collective_s=args.cross_cell_timeout,
        start_s=args.cell_start_timeout,
        progress_s=progress_s,
        configure_s=progress_s,
        transfer_stall_s=progress_s,
        heal_s=max(args.cell_start_timeout, progress_s),
        checkpoint_s=max(args.cell_start_timeout, framework_timeout_s),
        save_stall_s=save_s or LONG_SAVE_S,
        progress_margin_s=_margin_s(args, args.cell_progress_timeout, _PROGRESS_MARGIN),
        save_margin_s=_margin_s(args, save_s, _SAVE_MARGIN),
        compile_s=min(_COMPILE_S, progress_s),
    )


def command_limit(args: Namespace) -> LearnedLimit:
    """Return a new limit for one kind of call to the servers, such as an offload."""
    given_s = args.cell_progress_timeout
    if option(args, "rollout_external"):  # Nothing could restart a server after a false alarm.
        return LearnedLimit(math.inf, given_s or LONG_PROGRESS_S)
    return LearnedLimit(_margin_s(args, given_s, _PROGRESS_MARGIN), given_s or LONG_PROGRESS_S)


def manager_limit(args: Namespace) -> LearnedLimit:
    """Return a new limit for the rollout manager's silence."""
    if given_s := option(args, "rollout_manager_timeout"):
        return LearnedLimit(math.inf, given_s)
    return LearnedLimit(_MANAGER_MARGIN * args.cross_cell_timeout, args.cell_start_timeout)


def _margin_s(args: Namespace, given_s: float | None, units: int) -> float:
    if given_s or not args.max_cell_restarts:  # Without replacements, a false alarm would cost a cell for good.
        return math.inf
    return float(units * args.cross_cell_timeout)
