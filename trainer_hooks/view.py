"""The page of a run, from the files in its output directory: `python -m trainer_hooks.view RUN_DIR`.

    GET   /                     page for people (`page.html`), with the files that it reads

The server of a live run (`ControlServer`) also steers it. It is on the loopback address unless told otherwise, and every
change needs the token:

    GET   /status               as JSON                  GET  /metrics   for Prometheus
    GET   /cells                all cells
    PATCH /cells/{side}/{cell}  {"action": "suspend" | "resume"}
    POST  /faults               {"side", "cell", "how", "moment"}; only with fault injection enabled

Who is taken out while it works is missed as if it had died there.
"""

from __future__ import annotations

import argparse
import secrets
import sys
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

_PAGE = Path(__file__).with_name("page.html")
#: What a run writes, a JSON object a line.
_LOGS = ("events.jsonl", "metrics.jsonl")
#: Nothing from other hosts, nobody's frame.
_POLICY = "default-src 'self' 'unsafe-inline' data:; frame-ancestors 'none'"


def routes(run: Path, token: str | None = None) -> list[Route]:
    """The page and the files that it reads. run: the output directory. token: what prompts and answers ask for, if anything;
    the page takes it from the end of its address, `/#TOKEN`."""

    def page(request: Request) -> Response:
        return FileResponse(_PAGE, headers={"Content-Security-Policy": _POLICY})

    def log(request: Request) -> Response:
        return _file(run / request.url.path.removeprefix("/"))

    def rollouts(request: Request) -> Response:
        """Those whose samples are kept, the newest first."""
        require_token(request, token, "samples need this run's token")
        return JSONResponse(sorted((int(file.stem) for file in (run / "samples").glob("*.jsonl")), reverse=True))

    def samples(request: Request) -> Response:
        require_token(request, token, "samples need this run's token")
        return _file(run / "samples" / f"{request.path_params['rollout']}.jsonl")

    return [
        Route("/", page),
        *(Route(f"/{name}", log) for name in _LOGS),
        Route("/samples", rollouts),
        Route("/samples/{rollout:int}", samples),
    ]


def require_token(request: Request, token: str | None, refusal: str) -> None:
    scheme, _, given = request.headers.get("authorization", "").partition(" ")
    if token and not (scheme.lower() == "bearer" and secrets.compare_digest(given.encode(), token.encode())):
        raise HTTPException(401, refusal)


def _file(path: Path) -> Response:
    return FileResponse(path, media_type="application/jsonl") if path.exists() else Response(status_code=404)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.view", description=__doc__.splitlines()[0])
    parser.add_argument("run", type=Path, metavar="RUN_DIR", help="the run's --output-dir")
    parser.add_argument(
        "--port", type=int, default=0, help="of the page, on the loopback address (default: a free one)"
    )
    options = parser.parse_args(argv)
    if not any((options.run / name).exists() for name in _LOGS):
        print(f"error: {options.run} holds no run: neither {' nor '.join(_LOGS)}", file=sys.stderr)
        return 2
    app = Starlette(routes=routes(options.run))
    server = serve(app, bind_socket("127.0.0.1", options.port))
    print(f"{server.url}  (Ctrl-C ends it)", flush=True)
    with suppress(KeyboardInterrupt):
        server.join()
    server.stop()
    return 0


if __name__ == "__main__":
    sys.exit(main())
