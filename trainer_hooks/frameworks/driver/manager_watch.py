"""Kill a rollout manager that has stopped answering, so that the launcher restarts the run from its last checkpoint."""

from __future__ import annotations

import contextlib
import logging
import threading
from argparse import Namespace
from collections.abc import Iterator

import ray
from ray.actor import ActorHandle

from megatron_rollout.patches import require
from trainer_hooks.cells.supervision.health import Identity
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.frameworks.checkpoints.restart import restarts_so_far
from trainer_hooks.frameworks.timeouts import manager_limit
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)

#: How often the watch wakes up within the margin of its limit.
_POLLS = 24
_KILL_S = 30.0


class ManagerWatch:
    """Times the driver's questions to the manager. A thread of the manager answers them, also during a rollout.

    A false alarm must not end the run. So the learned limit applies only while the launcher could restart it, and doubles
    with each restart from the same checkpoint.

    Attributes:
        has_generated: Whether the manager has finished a rollout. Until then it has the long limit.
    """

    def __init__(self, args: Namespace, manager: ActorHandle, log: EventLog) -> None:
        self.has_generated = False
        self._args = args
        self._manager = manager
        self._log = log
        self._question: object = None

    @contextlib.contextmanager
    def asking(self) -> Iterator[None]:
        """Wrap a call that a healthy manager answers at once. Only one thread may do so at a time."""
        self._question = object()
        try:
            yield
        finally:
            self._question = None

    def run(self, closed: threading.Event) -> None:
        """Watch until `closed` is set or the manager has been killed."""
        limit = manager_limit(self._args)
        limit.observe(0.0)
        poll_s = min(limit.margin_s, limit.longest_s) / _POLLS
        awaited = None
        silent_s = 0.0  # Counting polls leaves out the driver's own pauses.
        limit_s = None
        while not closed.wait(poll_s):
            if self._question is None or self._question is not awaited:
                limit.observe(silent_s)
                awaited = self._question
                silent_s = 0.0
                limit_s = None
                continue
            silent_s += poll_s
            if limit_s is None and silent_s > limit.seconds():
                restarts = self._restarts()
                limit_s = limit.longest_s if restarts is None else limit.seconds(timeouts=restarts)
                if silent_s <= limit_s:
                    logger.warning(
                        "The rollout manager has not answered for %.0f s. It will be killed after %.0f s. Its stacks:\n%s",
                        silent_s, limit_s, self._stacks(),
                    )  # fmt: skip
            if limit_s is not None and silent_s > limit_s:
                self._kill(f"it has not answered for {silent_s:.0f} s")
                return

    def _restarts(self) -> int | None:
        """Return the restarts from the last checkpoint, or None if the manager has to get the long limit."""
        try:
            restarts = restarts_so_far(self._args) if self.has_generated else None
        except OSError:  # The manager may be waiting for the same storage.
            return None
        return restarts if restarts is not None and restarts < self._args.max_run_restarts else None

    def _stacks(self) -> str:
        identity, node = _process_of(self._manager)
        return stacks_of([identity], [node], "manager")

    def _kill(self, cause: str) -> None:
        identity, node = _process_of(self._manager)
        try:
            stacks = self._stacks()
            logger.warning("The rollout manager is killed, because %s. Its stacks:\n%s", cause, stacks)
            self._log.append("manager_dead", cause=cause, **({"stacks": stacks} if stacks else {}))
        finally:
            ray.kill(self._manager, no_restart=True)
            with contextlib.suppress(TimeoutError):  # A stopped process cannot act on Ray's request.
                RemoteExits([identity], [node]).wait(_KILL_S)


def _process_of(actor: ActorHandle) -> tuple[Identity, str]:
    """Return an actor's process and its node. The host is left out, so the process is always reached through Ray."""
    actors = require("ray._private.state", "actors", reason="Only Ray's tables know the process of a silent actor.")
    found = actors(actor._actor_id.hex())
    return ("", found["Pid"]), found["Address"]["NodeID"]
