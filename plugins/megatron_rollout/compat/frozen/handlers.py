"""The request handlers that b584427's `frontend.control` named after their routes, and a former member of `Frontend`."""

from __future__ import annotations

from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http import control
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.errors import bad_field, short_repr
from megatron_rollout.http.metrics import Metrics

_HANDLERS = {path[1:]: handler for _, paths, handler in control.ROUTES for path in paths.split()}


async def metrics(frontend: Frontend, request: Request) -> Response:
    """Answer with the engine's Prometheus metrics. Only the app's own `/metrics` route also counts HTTP requests."""
    return await Metrics(frontend).scrape(frontend, request)


class _FrontendMembers:
    @property
    def max_prompt_logprobs_per_call(self: Any) -> int:
        """The most top logprobs that fit into `max_call_bytes`, which has replaced this limit."""
        return self.max_call_bytes // 8

    def check_adapter(self: Any, wanted: Any) -> None:
        """Raise RequestError 400 unless `lora_path` names the adapter that is loaded now, for every prompt.

        Generation routes do not call this. The adapter can change while a call waits, so the step loop checks it.
        """
        there = self.client.status().adapter
        if any((name or "") != there for name in (wanted if isinstance(wanted, list) else [wanted])):
            raise bad_field(
                "lora_path", f"this cell generates with {there or 'no adapter'}, not with {short_repr(wanted)}"
            )


def __getattr__(name: str) -> control.Handler:
    if name not in _HANDLERS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _HANDLERS[name]
