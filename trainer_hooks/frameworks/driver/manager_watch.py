"""Restart a run whose rollout manager has stopped answering, and end one whose generation never returns."""

from __future__ import annotations

import contextlib
import logging
import threading
from argparse import Namespace
from collections.abc import Iterator, Mapping
from typing import Any

import ray
from ray.actor import ActorHandle

from megatron_rollout.patches import require
from trainer_hooks.cells.supervision.health import Identity
from trainer_hooks.cells.supervision.limits import SLOWEST, Stopwatch
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.options import timeouts
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)

#: How many times the watchdog polls within its timeout, and the fraction of the timeout after which it warns.
_POLLS = 100
_WARNS_AFTER = 0.2
_KILL_S = 30.0
#: The least time that a generation gets, before and after `_MEASURED` of its kind have ended. The first ones of a launch
#: may be short only because they have found their samples stored.
_UNMEASURED_S, _GENERATION_S = 6 * 3600.0, 3600.0
_MEASURED = 3


class GenerationWatch:
    """Notices a rollout or an evaluation that never ends although the manager answers, as when a reward waits forever.

    Args:
        poll_s: The seconds between two calls of `overdue`.
    """

    def __init__(self, args: Namespace, poll_s: float) -> None:
        self._args = args
        self._silent = Stopwatch(poll_s)
        #: The generations that are under way, as (rollout, whether it is an evaluation), and the durations by that kind.
        self._open: frozenset[tuple[int, bool]] = frozenset()
        self._seconds: dict[bool, list[float]] = {False: [], True: []}

    def see(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Account for an event of the rollout manager. Each one restarts the clock, as a server's death delays requests."""
        self._silent.restart()
        if kind == "generation_began":
            self._open |= {(fields["rollout_id"], fields["evaluation"])}
        elif kind == "generation_ended" and self._open:
            self._open -= {(fields["rollout_id"], fields["evaluation"])}
            seconds = self._seconds[fields["evaluation"]]
            seconds[:] = sorted([*seconds, fields["seconds"]])[-_MEASURED:]

    def overdue(self) -> str:
        """Return why the run should end, or ""."""
        silent_s, generations = self._silent.read(), self._open
        if not generations or silent_s <= max(self._limit_s(is_evaluation) for _, is_evaluation in generations):
            return ""
        rollout, is_evaluation = min(generations)
        return (
            f"the {'evaluation after' if is_evaluation else 'generation of'} rollout {rollout} has not ended in "
            f"{silent_s / 3600:.1f} h; look for a reward or a tool that never returns, or raise --rollout-manager-timeout"
        )

    def _limit_s(self, is_evaluation: bool) -> float:
        seconds = self._seconds[is_evaluation]
        least_s = _GENERATION_S if len(seconds) == _MEASURED else _UNMEASURED_S
        return max(least_s, SLOWEST * max(seconds, default=0.0), view(self._args).rollout_manager_timeout or 0.0)


class ManagerWatch:
    """A watchdog that kills the rollout manager if it does not answer the driver's status calls in time.

    A thread of the manager answers those calls, even during a rollout.

    A false alarm would restart the whole run, so the timeout is fixed and generous.
    """

    def __init__(self, args: Namespace, manager: ActorHandle, log: EventLog) -> None:
        self._limit_s = view(args).rollout_manager_timeout or timeouts.MANAGER_S
        self._manager = manager
        self._log = log
        self._question: object = None

    @contextlib.contextmanager
    def asking(self) -> Iterator[None]:
        """Time the enclosed call, which a healthy manager answers at once. Only one thread may use this at a time."""
        self._question = object()
        try:
            yield
        finally:
            self._question = None

    def run(self, closed: threading.Event) -> None:
        """Watch until `closed` is set or the manager has been killed."""
        poll_s = self._limit_s / _POLLS
        silent = Stopwatch(poll_s)
        awaited = warned_of = None
        while not closed.wait(poll_s):
            if self._question is None or self._question is not awaited:
                awaited = self._question
                silent.restart()
            elif silent.read() > self._limit_s:
                self._kill(f"it has not answered for {silent.read():.0f} s")
                return
            elif silent.read() > _WARNS_AFTER * self._limit_s and warned_of is not awaited:
                warned_of = awaited
                logger.warning(
                    "The rollout manager has not answered for %.0f s. It will be killed after %.0f s "
                    "(--rollout-manager-timeout). Its stacks:\n%s", silent.read(), self._limit_s, self._stacks(),
                )  # fmt: skip

    def end_run(self, cause: str) -> None:
        """Let the run save and fail, unless it is ending already. A restart would probably hang in the same place."""
        if not listener.cause:
            listener.fail(cause)
            logger.warning("The run ends, because %s. The rollout manager's stacks:\n%s", cause, self._stacks())

    def _stacks(self) -> str:
        identity, node = process_of(self._manager)
        return stacks_of([identity], [node], "manager")

    def _kill(self, cause: str) -> None:
        identity, node = process_of(self._manager)
        try:
            stacks = self._stacks()
            logger.warning("The rollout manager is killed, because %s. Its stacks:\n%s", cause, stacks)
            self._log.append("manager_dead", cause=cause, **({"stacks": stacks} if stacks else {}))
        finally:
            ray.kill(self._manager, no_restart=True)
            with contextlib.suppress(TimeoutError):  # A stopped process cannot act on Ray's request.
                RemoteExits([identity], [node]).wait(_KILL_S)


def process_of(actor: ActorHandle) -> tuple[Identity, str]:
    """Return an actor's process identity and Ray node. The host name is empty, so the process is reached through Ray."""
    actors = require("ray._private.state", "actors", reason="Only Ray's tables know the process of a silent actor.")
    info = actors(actor._actor_id.hex())
    return ("", info["Pid"]), info["Address"]["NodeID"]
