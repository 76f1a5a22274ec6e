"""`--rollout-http-token` in the development version of Miles, whose workers all call the servers directly."""

from __future__ import annotations

import functools
from argparse import Namespace
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import httpx
from pydantic import BaseModel

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.auth import authorize_rollout_functions, token_of


def authorize_workers(args: Namespace) -> None:
    """Make the driver and every worker that Miles starts send the token. Call this in the driver."""
    if (token := token_of(args)) is None:
        return

    def authorized(spec: BaseModel) -> BaseModel:
        if not hasattr(spec, "ctor_kwargs"):  # Servers and routers are started by a command line.
            return spec
        return spec.model_copy(update={"ctor_kwargs": functools.partial(_start_worker, token, spec.ctor_kwargs)})

    compute_specs: Any = patch(
        "miles.ray.wiring",
        "compute_specs",
        lambda args: [authorized(spec) for spec in compute_specs(args)],
        reason="Each of Miles' workers needs the rollout servers' token before it starts.",
    )
    _authorize_process(token)


def _start_worker(token: str, ctor_kwargs: Callable[[object], dict[str, object]], context: object) -> dict[str, object]:
    """Miles calls this in a new worker's process to get the arguments of its constructor."""
    _authorize_process(token)
    return ctor_kwargs(context)


def _authorize_process(token: str) -> None:
    """Patch only Miles' server and router clients, because its shared HTTP client also calls other services."""
    from miles.backends.sglang_utils import sglang_api_client, sglang_router_api_client
    from miles.utils.http_utils import GeneralHttpClientProvider as shared

    def add_token(request: httpx.Request) -> httpx.Request:
        request.headers["Authorization"] = f"Bearer {token}"
        return request

    def call_server(method: str, url: str, **options: object) -> Any:
        return shared.client().request(method, url, auth=add_token, **options)

    def call_router(method: str, url: str, **options: Any) -> Any:
        if method == "POST" and url.endswith("/workers"):
            options["json"] = {**options["json"], "api_key": token}
        return shared.client().request(method, url, **options)

    patch(
        sglang_api_client,
        "GeneralHttpClientProvider",
        _provider(call_server),
        reason="Miles sends no token with its control requests.",
    )
    patch(
        sglang_router_api_client,
        "GeneralHttpClientProvider",
        _provider(call_router),
        reason="The router needs the token of each server that Miles registers.",
    )
    authorize_rollout_functions(Namespace(rollout_http_token=token))


def _provider(call: Callable[..., object]) -> SimpleNamespace:
    client = SimpleNamespace(**{name: functools.partial(call, name.upper()) for name in ("get", "post", "delete")})
    return SimpleNamespace(client=lambda: client)
