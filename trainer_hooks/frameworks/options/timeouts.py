"""The timeouts of a slime or Miles run, from its options. A timeout that the user has set is never shortened."""

from __future__ import annotations

import math
from argparse import Namespace

from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout
from trainer_hooks.cells.supervision.restarts import StartLimit
from trainer_hooks.frameworks.seam.option_view import view

#: The margin of the adaptive timeouts, in seconds.
MARGIN_S = 120.0
#: The default of --rollout-manager-timeout. A reward function may keep the GIL for many minutes.
MANAGER_S = 1500.0
#: The long timeouts for work without progress, and for a save that writes nothing.
_PROGRESS_S = 1200.0
_SAVE_S = 3600.0


def cell_timeouts(args: Namespace) -> CellTimeouts:
    """Return the timeouts of the trainer cells."""
    options = view(args)
    framework_timeout_s = 60.0 * (options.distributed_timeout_minutes or 10)
    progress_s = args.cell_progress_timeout or _PROGRESS_S
    save_s = options.cell_save_timeout
    return CellTimeouts(
        last_cell_s=framework_timeout_s,
        outage_s=max(CellTimeouts.outage_s, framework_timeout_s, 2 * progress_s),
        heartbeat_s=args.heartbeat_interval,
        heartbeat_misses=args.heartbeat_misses,
        collective_s=args.cross_cell_timeout,
        start_s=args.cell_start_timeout,
        progress_s=progress_s,
        configure_s=progress_s,
        transfer_stall_s=progress_s,
        heal_s=max(args.cell_start_timeout, progress_s),
        checkpoint_s=max(args.cell_start_timeout, framework_timeout_s),
        save_stall_s=save_s or _SAVE_S,
        progress_margin_s=_margin_s(args, args.cell_progress_timeout),
        save_margin_s=5 * _margin_s(args, save_s),  # Storage is far less regular than a GPU.
        recovery_s=options.recovery_timeout or CellTimeouts.recovery_s,
        has_async_saves=bool(options.async_save),
    )


def command_limit(args: Namespace) -> AdaptiveTimeout:
    """Return a new adaptive timeout for one kind of call to the servers, such as an offload."""
    given_s = args.cell_progress_timeout
    is_external = view(args).rollout_external  # Nothing could restart such a server after a false alarm.
    return AdaptiveTimeout(math.inf if is_external else _margin_s(args, given_s), given_s or _PROGRESS_S)


def start_limit(args: Namespace) -> StartLimit:
    """Return a new adaptive timeout for starting a role's cells."""
    return StartLimit(MARGIN_S, args.cell_start_timeout)


def _margin_s(args: Namespace, given_s: float | None) -> float:
    if given_s or not args.max_cell_restarts:  # Without replacements, a false alarm would lose a cell permanently.
        return math.inf
    return MARGIN_S


def extend_retries(args: Namespace) -> None:
    """Make sglang-router retry a request for 5 s instead of 0.4 s, unless the user has set its retry options.

    The router may pick the dead server again for a retry, so it needs more of them.
    """
    if (view(args).router_retry_max_retries, view(args).router_retry_max_backoff_ms) == (5, 30_000):
        args.router_retry_max_retries, args.router_retry_max_backoff_ms = 12, 1000
