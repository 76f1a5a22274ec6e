"""Request errors and their JSON responses."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import orjson
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from megatron_rollout.types import FIELDS_PROBE, ContextOverflow, EngineFailed

logger = logging.getLogger(__name__)

#: The most bytes of JSON for the message and the field of a client's error. With these, the reply stays within 2 KB.
_MESSAGE_BYTES, _PARAM_BYTES = 880, 120
#: The most characters that `short_repr` returns.
_SHORT = 80


class RequestError(HTTPException):
    """An error response. `param` names the request field at fault, and `code` is OpenAI's name for the error."""

    def __init__(self, status_code: int, detail: str, param: str | None = None, *, cause: object = None) -> None:
        super().__init__(status_code, detail)
        self.param = param
        self.code = "context_length_exceeded" if isinstance(cause, ContextOverflow) else status_code


def bad_field(name: str, problem: str | ValueError) -> RequestError:
    return RequestError(400, f"{name}: {problem}", name, cause=problem)


def to_http_error(error: Exception) -> HTTPException:
    """Map an exception to an HTTP error: 400 for bad input, 503 or 504 if a retry may help, otherwise 500."""
    if isinstance(error, HTTPException):
        return error
    if isinstance(error, ClientDisconnect):
        return RequestError(400, "the client disconnected before its body was complete")
    if isinstance(error, RecursionError):
        logger.info("answered with 400", exc_info=error)
        return RequestError(400, "a value in the body is nested too deeply")
    for kind, status in ((ValueError, 400), (EngineFailed, 503), (TimeoutError, 504)):
        if isinstance(error, kind):
            logger.info("answered with %d", status, exc_info=error)  # The traceback helps if the bug is ours.
            return RequestError(status, str(error), getattr(error, "param", None), cause=error)
    logger.error("a call failed", exc_info=error)
    return RequestError(500, f"{type(error).__name__}: {error}")


def error_body(error: HTTPException) -> dict[str, Any]:
    """Return an OpenAI error body, with `message` repeated at the top level for SGLang clients."""
    kind = "invalid_request_error" if error.status_code < 500 else "api_error"
    param, code = (error.param, error.code) if isinstance(error, RequestError) else (None, error.status_code)
    message = error.detail
    if error.status_code < 500 and not message.startswith(FIELDS_PROBE):  # It may quote what the client has sent.
        message, param = _abridged(message, _MESSAGE_BYTES), param and _abridged(param, _PARAM_BYTES)
    return {"error": {"message": message, "type": kind, "param": param, "code": code}, "message": message}


def _abridged(text: str, most_bytes: int) -> str:
    """Cut out the middle of a text that takes more than `most_bytes` in JSON. Its end usually has the remedy."""
    short, kept = text, most_bytes // 2
    while len(short) > most_bytes or len(orjson.dumps(short)) > most_bytes:
        kept = min(kept, len(text) // 2) * 7 // 8
        short = f"{text[:kept]} ... {text[-kept:]}"
    return short


def short_repr(value: Any) -> str:
    text = repr(_beginning(value, iter(range(_SHORT))))
    return text if len(text) <= _SHORT else text[: _SHORT - 3] + "..."


def _beginning(value: Any, budget: Iterator[int]) -> Any:
    """Return as much of a JSON value as `short_repr` can show. Each nested item takes one step of `budget`."""
    if isinstance(value, list):
        return [_beginning(item, budget) for item, _ in zip(value, budget, strict=False)]
    if isinstance(value, dict):
        pairs = zip(value.items(), budget, strict=False)
        return {_beginning(key, budget): _beginning(item, budget) for (key, item), _ in pairs}
    return value[:_SHORT] if isinstance(value, str | bytes) else value
