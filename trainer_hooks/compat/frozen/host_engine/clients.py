"""HTTP clients for sglang-router and for the framework's rollout functions."""

from __future__ import annotations

import logging
from typing import Any

import httpx

logger = logging.getLogger(__name__)

_TIMEOUT_S = 30.0


def register(router: str, url: str, token: str | None) -> None:
    """Add the server at `url` to the router, which will send it `token`. Raises httpx.HTTPError."""
    body = {"url": url, "worker_type": "regular", **({"api_key": token} if token else {})}
    httpx.post(f"{router}/workers", json=body, timeout=_TIMEOUT_S, trust_env=False).raise_for_status()


def deregister(router: str, url: str, *, timeout_s: float = _TIMEOUT_S) -> None:
    """Remove the server at `url` from the router. A failure is only logged."""
    try:
        with httpx.Client(base_url=router, timeout=timeout_s, trust_env=False) as client:
            for worker in client.get("/workers").raise_for_status().json()["workers"]:
                if worker["url"] == url:
                    client.delete(f"/workers/{worker['id']}").raise_for_status()
                    return
            logger.info("the router at %s does not list %s", router, url)
    except (httpx.HTTPError, KeyError, ValueError) as error:
        logger.warning(
            "%s could not be removed from the router at %s: %s: %s", url, router, type(error).__name__, error
        )


class CellTransport(httpx.AsyncHTTPTransport):
    """Treats an abort request to a dead server as successful, so that the framework does not retry it."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        try:
            return await super().handle_async_request(request)
        except httpx.ConnectError:
            if request.url.path != "/abort_request":
                raise
            return httpx.Response(200, json={"success": True}, request=request)


def use_client(http_utils: Any, args: Any, token: str) -> None:
    """Install a client that sends `token`, before the framework creates its own."""
    if http_utils._http_client is None:
        http_utils._http_client = httpx.AsyncClient(
            transport=CellTransport(limits=httpx.Limits(max_connections=None)),
            timeout=None,
            headers={"Authorization": f"Bearer {token}"} if token else {},
            trust_env=False,
        )
    http_utils.init_http_client(args)
