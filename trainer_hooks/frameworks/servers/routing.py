"""Keep a router running, and its list of workers equal to the servers that may serve. No threads and no I/O."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

logger = logging.getLogger(__name__)

#: Seconds between two readings of a list that is right, and of one that is not.
_READ_S = 2.0
_CONFIRM_S = 0.1
#: Seconds after which a change that has not appeared in the list is sent again. The router applies changes later.
_REPEAT_S = 2.0
#: Seconds of failing calls after which a router is replaced. This includes its start.
_SILENCE_S = 120.0
#: Seconds between two starts of a router.
_RESTART_S = 5.0


class RouterControl(Protocol):
    """The router in front of one model's servers. No method blocks."""

    @property
    def restartable(self) -> bool:
        """Whether the framework has started it. Otherwise it belongs to the user."""

    def exited(self) -> bool:
        """Return whether its process is known to have ended."""

    def restart(self) -> None:
        """Kill it, and start one with an empty list at the same address."""

    def change(self, add: Sequence[str], remove: Sequence[str]) -> Future[set[str]]:
        """Send these changes, and then read the URLs of its workers. The future ends within a timeout of its own."""


class Routing:
    """Reconciles one router. A worker that was never one of our servers is left alone.

    Attributes:
        listed: The router's last answer, or None if there is none since the last failure.
    """

    def __init__(self, router: RouterControl, clock: Callable[[], float]) -> None:
        self.listed: set[str] | None = None
        self._router = router
        self._clock = clock
        self._wanted: set[str] = set()
        self._retired: set[str] = set()
        self._sent_at: dict[str, float] = {}
        self._call: Future[set[str]] | None = None
        self._read_at = -math.inf
        self._silent_since = clock()
        self._started_at = -math.inf

    @property
    def settled(self) -> bool:
        """Whether the router lists all wanted servers and none that has been retired."""
        return self.listed is not None and self._wanted <= self.listed and not self._retired & self.listed

    def want(self, urls: set[str]) -> None:
        """Set the servers that may get requests. Those that are left out stay unwanted until they are named again."""
        for url in self._wanted ^ urls:
            self._sent_at.pop(url, None)
        self._retired = (self._retired | self._wanted) - urls
        self._wanted = urls

    def reconcile(self) -> None:
        """Take the router's answer if it has come, and send what its list lacks."""
        now = self._clock()
        if self._call is not None and self._call.done():
            self._take_answer(self._call, now)
        if self._router.restartable and now >= self._started_at + _RESTART_S:
            if self._router.exited():
                self._restart("it has exited", now)
            elif self.listed is None and now > self._silent_since + _SILENCE_S:
                self._restart(f"it has not answered for {_SILENCE_S:g} s", now)
        if self._call is None:
            self._send(now)

    def _take_answer(self, call: Future[set[str]], now: float) -> None:
        self._call = None
        self._read_at = now
        if (error := call.exception()) is None:
            self.listed = call.result()
            return
        if self.listed is not None:
            self._silent_since = now  # The time since the last answer may have been this process's own pause.
            logger.warning("The router does not answer, and is asked again: %r", error)
        self.listed = None

    def _restart(self, cause: str, now: float) -> None:
        logger.warning("The router is restarted, because %s.", cause)
        self._router.restart()
        self.listed = None
        self._call = None
        self._sent_at.clear()
        self._started_at = now
        self._silent_since = now

    def _send(self, now: float) -> None:
        wrong = set() if self.listed is None else (self._wanted - self.listed) | (self._retired & self.listed)
        due = sorted(url for url in wrong if now >= self._sent_at.get(url, -math.inf) + _REPEAT_S)
        if due or now >= self._read_at + (_READ_S if self.settled else _CONFIRM_S):
            self._sent_at.update(dict.fromkeys(due, now))
            add = [url for url in due if url in self._wanted]
            remove = [url for url in due if url in self._retired]
            self._call = self._router.change(add, remove)
