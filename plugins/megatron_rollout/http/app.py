"""The ASGI app with the SGLang and OpenAI APIs, and the server thread that runs it in a cell's leader process."""

from __future__ import annotations

import asyncio
import resource
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from typing import Literal
from urllib.parse import urlsplit

import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from megatron_rollout.distributed.ports import FrontendSettings, base_url, is_loopback
from megatron_rollout.http import control, openai, sglang, token_routes
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.errors import RequestError, error_body, to_http_error
from megatron_rollout.http.leader import LeaderClient
from megatron_rollout.http.limits import MAX_HEADER_BYTES
from megatron_rollout.http.metrics import Metrics
from megatron_rollout.http.partial_responses import partial_responses
from megatron_rollout.http.protocol import JSONReply
from megatron_rollout.http.token_holders import admit_token_holder, has_token

#: This is longer than clients keep idle connections (reqwest: 90 s), so they never reuse one that we have just closed.
KEEP_ALIVE_S = 120
#: Seconds that a client may take to send a request's headers.
HEADERS_S = 20
#: Read-only routes that need no token. slime reads the server info without one.
PUBLIC_ROUTES = ("/health", "/health_generate", "/ready", "/metrics", "/server_info", "/get_server_info")


def _from_arrival(handler: control.Handler) -> control.Handler:
    """Wrap a generation handler, so that its HTTP call is tracked from the moment it arrives.

    Aborts and load reports then include the call even before the engine has received it.
    """

    async def counted(frontend: Frontend, request: Request) -> Response:
        frontend.check_first_weights()
        with frontend.in_flight.arrival() as request.state.call:
            return await handler(frontend, request)

    return counted


#: Routes are matched in order, so the busiest come first.
ROUTES: tuple[control.Endpoint, ...] = (
    ("POST PUT", "/generate", _from_arrival(sglang.generate)),
    ("POST", "/v1/completions", _from_arrival(openai.completions)),
    ("POST", "/v1/chat/completions", _from_arrival(openai.chat_completions)),
    ("GET", "/v1/models /v1/models/{model:path}", openai.models),
    ("POST", "/tokenize /v1/tokenize", token_routes.tokenize),
    ("POST", "/detokenize /v1/detokenize", token_routes.detokenize),
    ("POST", "/partial_responses", partial_responses),
    *control.ROUTES,
)
#: Rollout functions and agents call these control routes themselves, so they need no more than generation does.
_CLIENT_ROUTES = ("/abort_request", "/flush_cache")
#: The routes that change the cell or return other callers' text, and so need the admin token.
ADMIN_ROUTES = frozenset(
    [path for methods, paths, _ in control.ROUTES if "POST" in methods for path in paths.split()]
    + ["/partial_responses"]
).difference(_CLIENT_ROUTES)


def build_app(client: LeaderClient, settings: FrontendSettings | None = None) -> Starlette:
    """Build the ASGI app of one cell.

    Statuses: 400 for invalid requests, 401 without the token, 413 for oversized bodies, 503 while the cell is not
    serving or is full, 504 after a timeout, and 500 for internal errors.
    """
    frontend = Frontend(client, settings or FrontendSettings())
    metrics = Metrics(frontend)
    routes = [
        Route(path, _endpoint(frontend, metrics, path, handler), methods=methods.split())
        for methods, paths, handler in (*ROUTES, ("GET", "/metrics", metrics.scrape))
        for path in paths.split()
    ]
    app = Starlette(routes=routes, exception_handlers={HTTPException: _no_such_route})
    app.state.tokens = (frontend.settings.token, frontend.settings.admin_token)
    app.state.frontend = frontend
    return app


def _endpoint(
    frontend: Frontend, metrics: Metrics, path: str, handler: control.Handler
) -> Callable[[Request], Awaitable[Response]]:
    accepted = _tokens_for(path, frontend.settings)
    refusal = "a valid bearer token is required (Authorization: Bearer ...)"
    if path in ADMIN_ROUTES and frontend.settings.admin_token:
        refusal += "; send the admin token, whose file the launcher of slime or Miles names at its start"

    async def endpoint(request: Request) -> Response:
        started = time.perf_counter()
        try:
            if accepted and not has_token(request.scope, accepted):
                raise RequestError(401, refusal)
            response = await handler(frontend, request)
        except Exception as error:  # Every error becomes a response.
            response = _error_response(to_http_error(error))
        metrics.requests.labels(path, response.status_code).inc()
        metrics.seconds.labels(path).observe(time.perf_counter() - started)
        return response

    return endpoint


def _tokens_for(path: str, settings: FrontendSettings) -> list[str]:
    """Return the tokens that a route accepts, or none if it is open."""
    if path in ADMIN_ROUTES and settings.admin_token:
        return [settings.admin_token]
    if path in PUBLIC_ROUTES or not settings.token:
        return []
    if path in _CLIENT_ROUTES and settings.admin_token:
        return [settings.token, settings.admin_token]
    return [settings.token]


def _error_response(error: HTTPException) -> Response:
    headers = {401: {"www-authenticate": "Bearer"}, 503: {"retry-after": "1"}}.get(error.status_code, error.headers)
    return JSONReply(error_body(error), status_code=error.status_code, headers=headers)


async def _no_such_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    error.detail = f"{request.method} {request.url.path}: {error.detail.lower()}"
    if request.url.path.startswith(("/v1/responses", "/v1/messages")):
        error.detail += "; use /v1/chat/completions"
    return _error_response(error)


def serve(app: Starlette, sock: socket.socket) -> ServerHandle:
    """Serve `app` on a bound socket, which the server then owns. Raises OSError if the socket cannot listen."""
    # Connections inherit this option, so a restarted server can bind the port while they are in TIME_WAIT.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.listen(2048)
    # Each connection needs a file descriptor, and the default limit is only 1,024.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    handle = ServerHandle(app, sock)
    handle.start()
    return handle


class ServerHandle(threading.Thread):
    """The thread that runs uvicorn. `host`, `port` and `url` say where it listens."""

    def __init__(self, app: Starlette, sock: socket.socket) -> None:
        self.host, self.port = sock.getsockname()[:2]
        self.url = base_url(self.host, self.port)
        super().__init__(name=f"http-{self.port}", daemon=True)
        self._sock = sock
        config = uvicorn.Config(
            _guarded(app, loopback=is_loopback(self.host)), http=_protocol(), ws="none", lifespan="off", log_level="error",
            access_log=False, server_header=False, date_header=False, timeout_keep_alive=KEEP_ALIVE_S,
        )  # fmt: skip
        self._server = uvicorn.Server(config)

    def run(self) -> None:
        self._server.run(sockets=[self._sock])

    def stop(self, deadline_s: float = 10.0) -> None:
        """Stop accepting connections, let running calls finish for most of `deadline_s`, and free the port. Idempotent.

        Raises TimeoutError if the server thread is still alive at the deadline.
        """
        self._server.config.timeout_graceful_shutdown = max(deadline_s * 0.8, 0.1)  # type: ignore[assignment]
        self._server.should_exit = True
        self.join(deadline_s)
        if self.is_alive():
            self._server.force_exit = True
            raise TimeoutError(f"the server on {self.url} did not stop within {deadline_s:g} s")
        self._sock.close()  # In case the server never started.


def _protocol() -> type[asyncio.Protocol] | Literal["h11"]:
    """Return the HTTP protocol. A framework's environment, which serves only the dashboard, may lack httptools."""
    try:
        from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
    except ImportError:
        return "h11"

    class Protocol(HttpToolsProtocol):
        """uvicorn's HTTP protocol, with timeouts for the first request and for headers, and a limit on their size."""

        #: The bytes received since the last piece of a body, or since the end of the headers. Trailers count like headers.
        _header_bytes = 0

        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            self._due = self.loop.call_later(KEEP_ALIVE_S, transport.close)

        def on_message_begin(self) -> None:
            super().on_message_begin()
            self._due.cancel()
            self._due = self.loop.call_later(HEADERS_S, self.transport.close)

        def on_headers_complete(self) -> None:
            self._due.cancel()
            self._header_bytes = 0
            super().on_headers_complete()

        def on_body(self, body: bytes) -> None:
            self._header_bytes = 0
            super().on_body(body)

        def data_received(self, data: bytes | memoryview) -> None:
            self._header_bytes += len(data)
            self.incomplete_size = -len(data)  # uvicorn 1.0 counts too, but would accept only 64 KiB.
            super().data_received(data)
            if self._header_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
                self.send_400_response(f"the headers have more than the {MAX_HEADER_BYTES} bytes accepted")

    return Protocol


def _guarded(app: Starlette, *, loopback: bool) -> ASGIApp:
    """Wrap `app` so that it rejects requests that a web page could forge, unless they carry one of its bearer tokens."""

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            if not admit_token_holder(scope, getattr(app.state, "tokens", ())):
                check_sender(Headers(scope=scope), loopback=loopback)
        except RequestError as error:
            await _error_response(error)(scope, receive, send)
        else:
            await app(scope, receive, send)

    return guarded


def check_sender(headers: Headers, *, loopback: bool) -> None:
    """Reject requests that a web page could make a browser send. Raises RequestError 403 or 415.

    On a `loopback` server, a host name other than localhost indicates DNS rebinding.
    """
    host = headers.get("host", "localhost")
    if loopback and not _names_this_machine(host):
        raise RequestError(
            403, f"host {host!r:.100}: this server listens on loopback only; call 127.0.0.1 or localhost"
        )
    site = headers.get("sec-fetch-site", "none")
    if "origin" in headers or site not in ("none", "same-origin"):
        raise RequestError(403, "requests from web pages are rejected; open this URL directly in the address bar")
    has_body = headers.get("content-length", "0") != "0" or "transfer-encoding" in headers
    content_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if has_body and content_type != "application/json":  # Browsers send this type only after a CORS preflight.
        raise RequestError(
            415, f"the body must be sent as content-type application/json, got {content_type or 'none'!r:.100}"
        )


def _names_this_machine(host: str) -> bool:
    """Return whether a Host header is localhost or an IP address, neither of which DNS can redirect."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or bool(ip_address(name))
    except ValueError:
        return False
