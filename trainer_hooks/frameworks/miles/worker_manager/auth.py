"""`--rollout-http-token` in the development version of Miles, whose workers all call the servers directly."""

from __future__ import annotations

import functools
from argparse import Namespace
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from pydantic import BaseModel

from megatron_rollout.patches import Original, patch, wrapper_of
from trainer_hooks.frameworks.auth import authorize_rollout_functions, token_of, with_token


def authorize_workers(args: Namespace) -> None:
    """Make the driver and every worker that Miles starts send the token. Call this in the driver."""
    if (token := token_of(args)) is None:
        return

    def authorized(spec: BaseModel) -> BaseModel:
        if not hasattr(spec, "ctor_kwargs"):  # Servers and routers are started by a command line.
            return spec
        return spec.model_copy(update={"ctor_kwargs": functools.partial(_start_worker, token, spec.ctor_kwargs)})

    @wrapper_of("miles.ray.wiring", "compute_specs")
    def compute_specs(original: Original, args: Namespace) -> list[BaseModel]:
        """Give each of Miles' workers the rollout servers' token before it starts."""
        return [authorized(spec) for spec in original(args)]

    _authorize_process(token)


def _start_worker(token: str, ctor_kwargs: Callable[[object], dict[str, object]], context: object) -> dict[str, object]:
    """Set up the token in a new worker's process, and return its constructor's arguments. Miles calls this hook."""
    _authorize_process(token)
    return ctor_kwargs(context)


def _authorize_process(token: str) -> None:
    """Make Miles' server and router clients in this process send the token.

    Its shared HTTP client is left alone, because it also calls other services.
    """
    from miles.backends.sglang_utils import sglang_api_client, sglang_router_api_client
    from miles.utils.http_utils import GeneralHttpClientProvider as shared

    def call(method: str, url: str, **options: Any) -> Any:
        return shared.client().request(method, url, **with_token(token, method, url, options))

    client = SimpleNamespace(**{name: functools.partial(call, name.upper()) for name in ("get", "post", "delete")})
    provider = SimpleNamespace(client=lambda: client)
    for module in (sglang_api_client, sglang_router_api_client):
        patch(module, "GeneralHttpClientProvider", provider, reason="Miles sends no token to its servers and router.")
    authorize_rollout_functions(Namespace(rollout_http_token=token))
