"""Request errors and their JSON responses."""

from __future__ import annotations

import logging
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from megatron_rollout.types import ContextOverflow, EngineFailed

logger = logging.getLogger(__name__)


class RequestError(HTTPException):
    """An error response. `param` names the request field at fault, and `code` is OpenAI's name for the error."""

    def __init__(self, status_code: int, detail: str, param: str | None = None, *, cause: object = None) -> None:
        super().__init__(status_code, detail)
        self.param = param
        self.code = "context_length_exceeded" if isinstance(cause, ContextOverflow) else status_code


def bad_field(name: str, problem: str | ValueError) -> RequestError:
    """Return a 400 error for the request field `name`."""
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
    details = {"message": error.detail, "type": kind, "param": param, "code": code}
    return {"error": details, "message": error.detail}


def short_repr(value: Any) -> str:
    """Abbreviate a client's value for an error message."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."
