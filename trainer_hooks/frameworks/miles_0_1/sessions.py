"""Miles' session server, changed to repeat a turn that the servers have failed.

Miles swallows an agent's exception and trains on the earlier turns. To prevent that, a session with a turn that never
got its reply is reported as empty, which makes Miles abort the sample.
"""

from __future__ import annotations

import asyncio
import re
import time
from typing import Any

import httpx
from miles.rollout.session import server as upstream
from starlette.types import ASGIApp, Receive, Scope, Send

from megatron_rollout.patches import patch

#: Seconds for which a turn is repeated while no server is left (503), and after other errors of a router or a server.
_NO_SERVER_S, _ERROR_S = 3600.0, 60.0
_run_session_server = upstream.run_session_server


class RetryingSessionServer(upstream.SessionServer):
    def __init__(self, *given: object) -> None:
        super().__init__(*given)
        self._failed_turns: dict[str, set[object]] = {}
        self.app.add_middleware(self._emptying_failed_sessions)

    async def do_proxy(self, request: Any, path: str, **named: Any) -> Any:
        """Forward one turn of a session to the router, and retry it until it succeeds, the session ends or it times out."""
        session = named["headers"]["X-SMG-Routing-Key"]
        result = await super().do_proxy(request, path, **named)
        if result["status_code"] < 500:
            return result
        failed = self._failed_turns.setdefault(session, set())
        failed.add(turn := object())
        began = errors_began = time.monotonic()
        while (status := result["status_code"]) >= 500:
            now = time.monotonic()
            if status == 503:  # Waiting for a server does not use up the time for other errors.
                errors_began = now
            session_has_ended = session not in self._failed_turns
            has_timed_out = now - began > _NO_SERVER_S or now - errors_began > _ERROR_S
            if session_has_ended or has_timed_out:
                return result
            await asyncio.sleep(1.0)
            result = await super().do_proxy(request, path, **named)
        failed.remove(turn)
        return result

    def _emptying_failed_sessions(self, app: ASGIApp) -> ASGIApp:
        async def handle(scope: Scope, receive: Receive, send: Send) -> None:
            match = re.fullmatch("/sessions/([^/]+)(/samples|)", scope.get("path", ""))
            if match and scope["method"] == "DELETE":
                self._failed_turns.pop(match[1], None)
            elif match and self._failed_turns.get(match[1]):
                async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app)) as client:
                    empty = (await client.post("http://localhost/sessions")).json()["session_id"]
                scope = {**scope, "path": f"/sessions/{empty}{match[2]}"}
            await app(scope, receive, send)

        return handle


def run_session_server(*options: object) -> None:
    """Replace Miles' `run_session_server`: run it with `RetryingSessionServer`."""
    patch(upstream, "SessionServer", RetryingSessionServer, reason="A server's death must not end an agent's episode.")
    _run_session_server(*options)
