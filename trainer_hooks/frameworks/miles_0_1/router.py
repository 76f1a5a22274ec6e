"""Miles' own router, changed to send a request to another server if its server dies."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import time
from argparse import Namespace
from contextvars import ContextVar
from typing import Any

import httpx
from fastapi import HTTPException
from miles.router import router

from megatron_rollout.patches import patch, require

#: Seconds for which a server that has failed a request gets only requests that no other server can take.
_AVOIDED_S = 5.0
_run_router = router.run_router
_chosen: ContextVar[str] = ContextVar("chosen")
require(router.MilesRouter, "do_proxy", uses=("_use_url", "_finish_url"), reason="The router tries the other servers.")


class RetryingRouter(router.MilesRouter):
    """A Miles router that retries a failed request on the other servers.

    Miles' own would keep choosing a dead server, as the least busy one, until three health checks have failed.
    """

    def _setup_routes(self) -> None:
        self._busy: collections.Counter[str] = collections.Counter()
        self._avoided_until: dict[str, float] = collections.defaultdict(float)
        self.app.post("/remove_worker")(self._remove)
        super()._setup_routes()

    async def _remove(self, url: str) -> None:
        self.worker_request_counts.pop(url, None)
        self.dead_workers.discard(url)

    def _is_live(self, url: str) -> bool:
        return url in self.worker_request_counts and url not in self.dead_workers

    def _use_url(self) -> str:
        return _chosen.get()

    def _finish_url(self, url: str) -> None:
        """Disable Miles' bookkeeping for a finished request, because `do_proxy` counts each server's requests itself."""

    async def do_proxy(self, *given: object, **named: object) -> Any:
        """Try each live server once, and answer 503 if none is left."""
        tried: set[str] = set()
        while urls := [url for url in self.worker_request_counts if self._is_live(url) and url not in tried]:
            url = min(urls, key=lambda one: (time.monotonic() < self._avoided_until[one], self._busy[one]))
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


def run_router(options: Namespace) -> None:
    """Replace Miles' `run_router`: run it with `RetryingRouter`."""
    patch(router, "MilesRouter", RetryingRouter, reason="A server's death must not fail the requests of agents.")
    _run_router(options)
