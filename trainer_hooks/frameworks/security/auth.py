"""`--rollout-http-token`: protect all routes of the servers with one bearer token, and make the RL framework send it.

Without that option, generation is open, and `admin_token.py` protects the rest.
"""

from __future__ import annotations

import os
import secrets
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

import httpx

from megatron_rollout.distributed.ports import TOKEN_VARIABLE
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

NO_TOKEN = "none"
#: The routes that rollout functions call on a server directly. Other requests, such as those to a reward model, must not
#: receive the token.
_DIRECT_ROUTES = ("/abort_request", "/v1/loads", "/get_load", "/flush_cache", "/health_generate")


def choose_token(args: Namespace) -> None:
    """Replace "auto" in `args.rollout_http_token` with a random token.

    External servers use the token in the environment instead, unless the user gave one.
    """
    if view(args).rollout_external and args.rollout_http_token in (None, "auto", NO_TOKEN):
        args.rollout_http_token = os.environ.get(TOKEN_VARIABLE) or NO_TOKEN
    elif args.rollout_http_token == "auto":
        args.rollout_http_token = secrets.token_urlsafe(32)
        Settings(args).has_drawn_token = True


def token_of(args: Namespace) -> str | None:
    """Return the rollout servers' bearer token, or None if they have none."""
    token = view(args).rollout_http_token
    return None if token in ("", NO_TOKEN) else token


def with_token(token: str, method: str, url: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Add the token to the options of a request to a server or to the router."""
    if method.upper() == "POST" and url.endswith("/workers"):  # The router needs it to reach this server.
        return {**options, "json": {**options["json"], "api_key": token}}
    return {**options, "headers": {**(options.get("headers") or {}), "Authorization": f"Bearer {token}"}}


def authorize_engine_actor(args: Namespace) -> None:
    """Make this engine actor send the token with all its HTTP requests, which go only to its own server and the router."""
    if (token := token_of(args)) is None:
        return

    @wrapper_of("requests.Session", "request")
    def request(original: Original, session: object, method: str, url: str, **options: Any) -> Any:
        """Add the token, which the engine actors do not send to their servers."""
        return original(session, method, url, **with_token(token, method, url, options))


def authorize_rollout_functions(args: Namespace) -> None:
    """Make this process send the token with the requests that rollout functions send to a server without the router."""
    if (token := token_of(args)) is None:
        return

    @wrapper_of(httpx.AsyncClient, "build_request")
    def build_request(original: Original, *given: object, **named: object) -> Any:
        """Add the token to the calls that rollout functions make directly on a server, such as /abort_request."""
        request = original(*given, **named)
        if request.url.path in _DIRECT_ROUTES:
            request.headers.setdefault("Authorization", f"Bearer {token}")
        return request
