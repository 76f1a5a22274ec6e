"""Serve the dashboard of a finished or live run from the files in its output directory.

The folder `page` has the dashboard. `control.ControlServer` serves it too, together with the control API.
"""

from __future__ import annotations

import argparse
import json
import re
import secrets
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from megatron_rollout.http.token_holders import has_token
from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.log import LogCorrupt, iter_events
from trainer_hooks.events.metrics_file import METRICS_FILE
from trainer_hooks.failures import reject
from trainer_hooks.runs.launch_record import read_launches
from trainer_hooks.view.feed import Feed

_PAGE = Path(__file__).with_name("page")
#: The JSON Lines files of a run. The dashboard reads them through `/summary`.
_LOGS = ("events.jsonl", METRICS_FILE)
#: No external resources, no inline scripts, and no embedding in frames.
_POLICY = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
#: A browser must not combine the files of two releases.
_PAGE_HEADERS = {"Content-Security-Policy": _POLICY, "Cache-Control": "no-cache"}


def routes(feed: Feed, token: str | None = None, *, open_logs: bool = True) -> list[Route]:
    """Return the routes of the dashboard and of the data files of the run that `feed` follows.

    If `token` is set, the samples and the launches' records require it as a bearer token, and without `open_logs` so do
    the events and the metrics. The dashboard reads it from the URL's `/#TOKEN`.
    """
    log_token = None if open_logs else token
    files = {path.name: path for path in _PAGE.iterdir()}

    def page(request: Request) -> Response:
        if (path := files.get(request.path_params.get("name", "index.html"))) is None:
            raise HTTPException(404)
        return FileResponse(path, headers=_PAGE_HEADERS)

    def summary(request: Request) -> Response:
        require_token(request, log_token, "events need this run's token")
        rows, revision = (_whole_number(request, name) for name in ("rows", "revision"))
        reply = feed.since(request.path_params["start"], rows, revision, has_token=_is_allowed(request, token))
        return Response(reply, media_type="application/json")

    def log(request: Request) -> Response:
        require_token(request, log_token, "logs need this run's token")
        return _file(feed.run / request.url.path.removeprefix("/"))

    def samples(request: Request) -> Response:
        require_token(request, token, "samples need this run's token")
        return _file(feed.run / "samples" / f"{request.path_params['rollout']}.jsonl")

    def launches(request: Request) -> Response:
        require_token(request, token, "the launches' records need this run's token")
        return Response(json.dumps(list(map(asdict, read_launches(feed.run)))), media_type="application/json")

    return [
        Route("/", page),
        Route("/page/{name}", page),
        *(Route(f"/{name}", log) for name in _LOGS),
        # The first reply about a long run has several megabytes, and may go through a tunnel to a phone.
        Route("/summary/{start:int}", summary, middleware=[Middleware(GZipMiddleware, compresslevel=1)]),
        Route("/samples/{rollout:int}", samples),
        Route("/launches", launches),
    ]


def _whole_number(request: Request, name: str) -> int:
    if not re.fullmatch(r"\d{1,18}", text := request.query_params.get(name, "0")):
        raise HTTPException(400, f"{name} must be a whole number, got {text!r:.40}")
    return int(text)


def _is_allowed(request: Request, token: str | None) -> bool:
    return not token or has_token(request.scope, [token])


def require_token(request: Request, token: str | None, message: str) -> None:
    """Respond with 401 and `message` if `token` is set and the request does not carry it."""
    if not _is_allowed(request, token):
        raise HTTPException(401, message)


def _file(path: Path) -> Response:
    return FileResponse(path, media_type="application/jsonl") if path.exists() else Response(status_code=404)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.view", description=__doc__.splitlines()[0])
    parser.add_argument("run", type=Path, metavar="RUN_DIR", help="The run's --run-dir or --output-dir.")
    parser.add_argument("--port", type=int, default=0, help="Port on the loopback address (default: a free port).")
    options = parser.parse_args(argv)
    if not any((options.run / name).exists() for name in _LOGS):
        return reject(ValueError(f"{options.run} holds no run: neither {' nor '.join(_LOGS)}"))
    try:
        if (log := options.run / "events.jsonl").exists():
            next(iter_events(log), None)
    except (UnsupportedFormat, LogCorrupt) as error:
        return reject(error)
    try:
        listener = bind_socket("127.0.0.1", options.port)
    except (OSError, ValueError) as error:
        return reject(ValueError(f"--port {options.port} cannot be used: {error}; omit it to get a free port"))
    token = secrets.token_urlsafe(24)  # Every user of this machine can reach the port.
    with closing(Feed(options.run)) as feed:
        server = serve(Starlette(routes=routes(feed, token, open_logs=False)), listener)
        print(f"{server.url}/#{token}  (press Ctrl-C to stop)", flush=True)
        with suppress(KeyboardInterrupt):
            feed.read_ahead()
            server.join()
        server.stop()
    return 0
