"""Find a server that keeps its port open but answers nothing, because it is stopped or its node is cut off.

Its requests neither fail nor end, so no client tries them elsewhere. The check needs no engine step, and therefore also
suits a server that is busy, paused or offloaded.
"""

from __future__ import annotations

import contextlib
import http.client
import math
import time
from argparse import Namespace
from concurrent.futures import Future
from urllib.parse import urlsplit

from megatron_rollout.threads import in_daemon_thread
from trainer_hooks.frameworks.launcher.args import wants_megatron

#: Seconds between an answer and the next request, and for one request.
PING_S = 5.0
_REPLY_S = 60.0


class Pinger:
    """Keeps asking one server for a reply, of any status. No method blocks."""

    def __init__(self, url: str, args: Namespace) -> None:
        self._address = urlsplit(url).netloc
        # SGLang's /health may generate, which an offloaded server does not survive.
        self._route = "/health" if wants_megatron(args) else "/model_info"
        self._reply: Future[None] | None = None
        self._due_at = -math.inf

    def owes_reply(self) -> bool:
        """Return whether the server has yet to answer, and send the next request if it is due."""
        if self._reply is not None and self._reply.done():
            if self._reply.exception() is None:
                self._due_at = time.monotonic() + PING_S
            self._reply = None
        if self._reply is None and time.monotonic() >= self._due_at:
            self._reply = in_daemon_thread(self._ping)
        return self._reply is not None

    def _ping(self) -> None:
        """httpx would write each request into the framework's log."""
        with contextlib.closing(http.client.HTTPConnection(self._address, timeout=_REPLY_S)) as connection:
            connection.request("GET", self._route)
            connection.getresponse().read()
