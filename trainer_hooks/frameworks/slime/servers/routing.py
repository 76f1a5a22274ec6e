"""Keep a router running, and its worker list equal to the servers that may serve. This module has no threads or I/O."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

logger = logging.getLogger(__name__)

#: Seconds between two reads of the router's worker list while it is correct, and while it is not.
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
        """Whether the framework started the router, so that it may be restarted. Otherwise the user runs it."""

    def exited(self) -> bool:
        """Return whether the router's process is known to have exited."""

    def restart(self) -> None:
        """Kill the router, and start a new one with no workers at the same address."""

    def change(self, add: Sequence[str], remove: Sequence[str]) -> Future[set[str]]:
        """Add and remove workers, and return a future of the URLs that the router then lists.

        The future has its own timeout.
        """


class Routing:
    """Keeps one router's worker list equal to the wanted servers. Workers that were never our servers are left alone.

    Attributes:
        listed: The URLs that the router last listed, or None if it has not answered since its last failure.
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
        """Set the URLs of the servers that may get requests.

        Servers that were wanted before and are left out get removed.
        """
        for url in self._wanted ^ urls:
            self._sent_at.pop(url, None)
        self._retired = (self._retired | self._wanted) - urls
        self._wanted = urls

    def reconcile(self) -> None:
        """Read the router's answer if it has arrived, restart the router if necessary, and send the changes that are due."""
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
