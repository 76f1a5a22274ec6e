"""Check bearer tokens, and admit the request forms that a web page could forge only from a caller who has one."""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Any

_ALSO_BY_GET = (
    "/release_memory_occupation",
    "/resume_memory_occupation",
    "/weights_checker",
    "/start_profile",
    "/stop_profile",
)


def has_token(scope: Mapping[str, Any], tokens: Iterable[str | None]) -> bool:
    """Return whether an ASGI request carries one of `tokens` as its bearer token. The scheme may have any case."""
    authorization = next((value for name, value in scope["headers"] if name == b"authorization"), b"")
    scheme, _, given = authorization.partition(b" ")
    return scheme.lower() == b"bearer" and any(token and hmac.compare_digest(given, token.encode()) for token in tokens)


def admit_token_holder(scope: MutableMapping[str, Any], tokens: Iterable[str | None]) -> bool:
    """Return whether an ASGI request has one of `tokens`. If so, turn a GET of a control route into its POST.

    A browser never adds a bearer token by itself, so such a request needs no protection against forgery.
    """
    if not has_token(scope, tokens):
        return False
    if scope["method"] == "GET" and scope["path"] in _ALSO_BY_GET:
        scope["method"] = "POST"
    return True
