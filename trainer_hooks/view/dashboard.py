"""Serve the dashboard of a finished or live run from the files in its output directory.

The dashboard is the single file `page.html`. `control.ControlServer` serves it too, together with the control API.
"""

from __future__ import annotations

import argparse
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, JSONResponse, Response
from starlette.routing import Route

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from megatron_rollout.http.token_holders import has_token
from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.log import LogCorrupt, iter_events
from trainer_hooks.events.log_summary import LogSummary
from trainer_hooks.failures import reject

_PAGE = Path(__file__).with_name("page.html")
#: The JSON Lines files of a run. The dashboard reads the event log through `/summary`.
_LOGS = ("events.jsonl", "metrics.jsonl")
#: Content security policy: no external resources, and no embedding in frames.
_POLICY = "default-src 'self' 'unsafe-inline' data:; frame-ancestors 'none'"


def routes(run: Path, token: str | None = None, *, open_logs: bool = True) -> list[Route]:
    """Return the routes of the dashboard and of its data files in the output directory `run`.

    If `token` is set, prompts and responses require it as a bearer token, and without `open_logs` so do the events and
    the metrics. The dashboard reads it from the URL's `/#TOKEN`.
    """
    condensed = LogSummary(run / "events.jsonl")
    log_token = None if open_logs else token

    def summary(request: Request) -> Response:
        require_token(request, log_token, "events need this run's token")
        return Response(condensed.since(request.path_params["start"] - 1), media_type="application/json")

    def page(request: Request) -> Response:
        return FileResponse(_PAGE, headers={"Content-Security-Policy": _POLICY})

    def log(request: Request) -> Response:
        require_token(request, log_token, "logs need this run's token")
        return _file(run / request.url.path.removeprefix("/"))

    def rollouts(request: Request) -> Response:
        """List the rollouts that have stored samples, newest first."""
        require_token(request, token, "samples need this run's token")
        return JSONResponse(sorted((int(file.stem) for file in (run / "samples").glob("*.jsonl")), reverse=True))

    def samples(request: Request) -> Response:
        require_token(request, token, "samples need this run's token")
        return _file(run / "samples" / f"{request.path_params['rollout']}.jsonl")

    return [
        Route("/", page),
        *(Route(f"/{name}", log) for name in _LOGS),
        Route("/summary/{start:int}", summary),
        Route("/samples", rollouts),
        Route("/samples/{rollout:int}", samples),
    ]


def require_token(request: Request, token: str | None, message: str) -> None:
    """Respond with 401 and `message` if `token` is set and the request does not carry it."""
    if token and not has_token(request.scope, [token]):
        raise HTTPException(401, message)


def _file(path: Path) -> Response:
    return FileResponse(path, media_type="application/jsonl") if path.exists() else Response(status_code=404)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.view", description=__doc__.splitlines()[0])
    parser.add_argument("run", type=Path, metavar="RUN_DIR", help="The run's --output-dir.")
    parser.add_argument("--port", type=int, default=0, help="Port on the loopback address (default: a free port).")
    options = parser.parse_args(argv)
    if not any((options.run / name).exists() for name in _LOGS):
        return reject(ValueError(f"{options.run} holds no run: neither {' nor '.join(_LOGS)}"))
    try:
        if (log := options.run / "events.jsonl").exists():
            next(iter_events(log), None)
    except (UnsupportedFormat, LogCorrupt) as error:
        return reject(error)
    token = secrets.token_urlsafe(24)  # Every user of this machine can reach the port.
    app = Starlette(routes=routes(options.run, token, open_logs=False))
    server = serve(app, bind_socket("127.0.0.1", options.port))
    print(f"{server.url}/#{token}  (press Ctrl-C to stop)", flush=True)
    with suppress(KeyboardInterrupt):
        server.join()
    server.stop()
    return 0
