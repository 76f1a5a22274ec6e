"""The request handlers that b584427's `frontend.control` defined by name. Each was named after its route."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http import control
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.metrics import Metrics

_HANDLERS = {path[1:]: handler for _, paths, handler in control.ROUTES for path in paths.split()}


async def metrics(frontend: Frontend, request: Request) -> Response:
    """Answer with the engine's Prometheus metrics. Only the app's own `/metrics` route also counts HTTP requests."""
    return await Metrics(frontend).scrape(frontend, request)


def __getattr__(name: str) -> control.Handler:
    if name not in _HANDLERS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _HANDLERS[name]
