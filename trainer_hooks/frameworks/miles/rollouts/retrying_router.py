"""Miles' own router, changed to send a request to another server if its server dies. Run it as Miles runs its own."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import sys
import time
from contextvars import ContextVar
from typing import Any

import httpx
from fastapi import HTTPException
from miles.router import router

from megatron_rollout.patches import patch, require

#: Seconds for which a server that has failed a request gets only requests that no other server can take.
_AVOIDED_S = 5.0
_chosen: ContextVar[str] = ContextVar("chosen")
require(router.MilesRouter, "do_proxy", uses=("_use_url", "_finish_url"), reason="The router tries the other servers.")


class FailoverRouter(router.MilesRouter):
    """Miles' router would keep choosing a dead server, as the least busy one, until its health checks have failed."""

    def _setup_routes(self) -> None:
        self._busy: collections.Counter[str] = collections.Counter()
        self._avoided_until: dict[str, float] = collections.defaultdict(float)
        super()._setup_routes()

    def _is_live(self, url: str) -> bool:
        return url in self.worker_request_counts and url not in self.dead_workers

    def _use_url(self) -> str:
        return _chosen.get()

    def _finish_url(self, url: str) -> None:
        """Do nothing, because `do_proxy` counts each server's requests itself."""

    async def do_proxy(self, *given: object, **named: object) -> Any:
        """Try each live server once, and answer 503 if none is left."""
        tried: set[str] = set()
        while urls := [url for url in self.worker_request_counts if self._is_live(url) and url not in tried]:
            url = min(urls, key=lambda url: (time.monotonic() < self._avoided_until[url], self._busy[url]))
            tried.add(url)
            _chosen.set(url)
            self._busy[url] += 1
            call = asyncio.create_task(super().do_proxy(*given, **named))
            try:
                while self._is_live(url) and not call.done():  # A lost node does not close its connections.
                    await asyncio.wait([call], timeout=1.0)
                with contextlib.suppress(httpx.NetworkError, httpx.RemoteProtocolError):
                    if call.done() and call.result()["status_code"] != 503:
                        return call.result()
            finally:
                call.cancel()
                self._busy[url] -= 1
            self._avoided_until[url] = time.monotonic() + _AVOIDED_S
        raise HTTPException(503, "no rollout server can take the request", {"retry-after": "1"})


if __name__ == "__main__":
    patch(router, "MilesRouter", FailoverRouter, reason="A server's death must not fail the requests of agents.")
    router.run_router(router.parse_config_argv(router.MilesRouterConfig, sys.argv[1:]))
