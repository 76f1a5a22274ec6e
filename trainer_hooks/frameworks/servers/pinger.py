"""Detect a server that keeps its port open but serves nothing. Its requests never fail, so no client retries them.

`Pinger` detects a server whose process is stopped or whose node is unreachable. It needs no engine step, so it also
suits a server that is busy, paused or offloaded. `GenerationCheck` detects an SGLang server whose HTTP process answers
while its scheduler or its detokenizer hangs. A Megatron server detects such a hang itself, and exits.
"""

from __future__ import annotations

import contextlib
import http.client
import math
import time
from argparse import Namespace
from concurrent.futures import Future, wait
from dataclasses import dataclass
from urllib.parse import urlsplit

from megatron_rollout.runtime.threads import in_daemon_thread
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.seam.option_view import view

#: The default of --rollout-silence-timeout.
SILENCE_S = 120.0
#: A server is probed at least this often, unless the supervisor's own process is paused.
_OBSERVED_S = 5.0
#: Seconds between an answer and the next ping, and the timeout of one request.
PING_S = 5.0
_REPLY_S = 60.0
#: The default of SGLang's --watchdog-timeout.
_STEP_S = 300.0
#: The requests of all `GenerationCheck`s that have not been answered.
_UNDER_WAY: set[Future[int]] = set()


@dataclass
class Silence:
    """Measures for how long a server has continuously left pings unanswered."""

    _owed: Stopwatch | None = None

    def check(self, owes_reply: bool, now: float, limit_s: float) -> str:
        """Record whether a ping is unanswered. Return a cause of death if that has lasted for `limit_s`, or else ""."""
        if not owes_reply:
            self._owed = None
            return ""
        if self._owed is None:
            self._owed = Stopwatch(_OBSERVED_S)
            self._owed.restart(now)
        if self._owed.read(now) < limit_s:
            return ""
        return f"it has answered no request for {limit_s:g} s (--rollout-silence-timeout)"


class Pinger:
    """Pings one server repeatedly over HTTP. A reply with any status counts as an answer. No method blocks."""

    def __init__(self, url: str, args: Namespace) -> None:
        self._address = urlsplit(url).netloc
        # SGLang's /health may generate, which an offloaded server does not survive.
        self._route = "/health" if wants_megatron(args) else "/model_info"
        self._reply: Future[int] | None = None
        self._due_at = -math.inf

    def owes_reply(self) -> bool:
        """Return whether a ping is still unanswered, and send the next ping if it is due."""
        if self._reply is not None and self._reply.done():
            if self._reply.exception() is None:
                self._due_at = time.monotonic() + PING_S
            self._reply = None
        if self._reply is None and time.monotonic() >= self._due_at:
            self._reply = in_daemon_thread(lambda: _get(self._address, self._route))
        return self._reply is not None


class GenerationCheck:
    """Asks an SGLang server for /health_generate, which succeeds once any output has passed all of its processes.

    SGLang fails that route after 20 s, and the frameworks' own monitors then kill the server. But a step that compiles
    kernels takes longer, so this check repeats the request for as long as SGLang's watchdog allows one step.
    """

    def __init__(self, url: str, args: Namespace) -> None:
        self._address = urlsplit(url).netloc
        step_s = view(args).sglang_watchdog_timeout or _STEP_S
        self._limit_s = max(step_s, view(args).rollout_silence_timeout or SILENCE_S)
        self._status: Future[int] | None = None
        self._silence = Silence()

    def check(self) -> str:
        """Send the next request, and return why the server must be stopped, or "". This does not block.

        Call it only while the server should be generating. A paused server does not generate, and an offloaded one
        would crash.
        """
        last = self._status
        has_generated = last is not None and last.done() and last.exception() is None and last.result() == 200
        if has_generated:
            self._silence = Silence()
        if last is None or last.done():
            self._status = in_daemon_thread(lambda: _get(self._address, "/health_generate"))
            _UNDER_WAY.add(self._status)
            self._status.add_done_callback(_UNDER_WAY.discard)
        if self._silence.check(True, time.monotonic(), self._limit_s):
            return f"it has generated nothing for {self._limit_s:g} s (--sglang-watchdog-timeout)"
        return ""


def finish_generation_checks(timeout_s: float) -> None:
    """Wait for this process's pending /health_generate requests. SGLang exits if it is offloaded during a request."""
    wait(_UNDER_WAY.copy(), timeout_s)


def _get(address: str, route: str) -> int:
    """Send a GET request and return its status. This avoids httpx, which would log each request in the framework's log."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=_REPLY_S)) as connection:
        connection.request("GET", route)
        reply = connection.getresponse()
        reply.read()
        return reply.status
