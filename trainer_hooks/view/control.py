"""The control API of a live run. It listens on loopback by default, and changes and samples require the run's token.

    GET   /                     The dashboard.
    GET   /status, /cells       The state of the run and its cells, as JSON.
    GET   /metrics              The same state for Prometheus.
    PATCH /cells/{side}/{cell}  {"action": "suspend" | "resume"}
    POST  /faults               {"side", "cell", "how", "moment"}, with --enable-fault-injection.

Suspending a busy cell is handled as a cell failure.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Gauge, generate_latest
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from megatron_rollout.http.protocol import read_json_object
from megatron_rollout.runtime.directories import write_private
from trainer_hooks.cells.faults import FaultPlan, parse_fault
from trainer_hooks.cells.supervision.fleet import Cell, Fleet
from trainer_hooks.events.ledger import noun_of
from trainer_hooks.events.log_schema import SIDES
from trainer_hooks.view.dashboard import require_token, routes
from trainer_hooks.view.feed import Feed

#: Limits on the size of a request body and on the time to read it.
_MAX_BODY = 64 * 1024
_BODY_S = 30.0


class ControlServer:
    """Serve the control API, and write its URL and token to OUTPUT_DIR/control.json with mode 0600.

    Args:
        faults: Receives injected faults.
        trainers: The trainer cells by role.
        owner: Returns the fleet for "trainer" or "rollout".
        facts: Returns the remaining status fields: `rollout_id`, `num_rollout`, `version`, `tokens_per_s` and `rollout`
            (the rollout cells). It must be thread-safe.

    Raises:
        OSError: The address cannot be bound.
    """

    def __init__(
        self,
        args: Any,
        faults: FaultPlan,
        trainers: Mapping[str, Any],
        owner: Callable[[str], Fleet],
        facts: Callable[[], dict[str, Any]],
    ) -> None:
        self.token = secrets.token_urlsafe(24)
        self._faults, self._trainers, self._owner, self._facts = faults, trainers, owner, facts
        run = Path(args.output_dir)
        self._feed = Feed(run, is_in_driver=True)
        served = [  # Starlette runs the read-only endpoints in its thread pool.
            *routes(self._feed, self.token),
            Route("/status", lambda request: JSONResponse(self.status())),
            Route("/cells", self._cells),
            Route("/metrics", lambda request: Response(prometheus(self.status()), media_type=CONTENT_TYPE_LATEST)),
            Route("/cells/{side}/{cell:int}", self._change, methods=["PATCH"]),
        ]
        if args.enable_fault_injection:
            served.append(Route("/faults", self._fault, methods=["POST"]))
        app = Starlette(routes=served, exception_handlers={HTTPException: _problem})
        app.state.tokens = (self.token,)
        self._handle = serve(app, bind_socket(args.control_host, args.control_port))
        self.url = self._handle.url
        self._file = run / "control.json"
        write_private(self._file, json.dumps({"url": self.url, "token": self.token}))

    def status(self) -> dict[str, Any]:
        """Return the current state of the run. It is safe to call from any thread."""
        return {
            **self._facts(),
            "quorum": self._trainers["actor"].quorum,
            "trainer": [
                {**shown(cell), "role": role, "pids": cell.pids, "restarts": len(cells.restarts[cell.index].at_steps)}
                for role, cells in self._trainers.items()
                for cell in tuple(cells.cells.values())
            ],
        }

    def close(self) -> None:
        """Stop the server and remove control.json."""
        self._handle.stop()
        self._feed.close()
        self._file.unlink(missing_ok=True)

    def _cells(self, request: Request) -> Response:
        status = self.status()
        return JSONResponse({side: status[side] for side in SIDES})

    # -- mutating endpoints --------------------------------------------------------------------------------------------

    async def _change(self, request: Request) -> Response:
        body = await self._body(request)
        if body not in ({"action": "suspend"}, {"action": "resume"}):
            raise HTTPException(400, f'the body must be {{"action": "suspend"}} or "resume", got {body!r:.200}')
        action, side, cell = body["action"], request.path_params["side"], request.path_params["cell"]
        return await run_in_threadpool(self._do, action, side, cell, lambda: getattr(self._owner(side), action)(cell))

    async def _fault(self, request: Request) -> Response:
        body = {"moment": "now", **await self._body(request)}
        if body.keys() != {"side", "cell", "how", "moment"}:
            raise HTTPException(
                400, f"a fault needs the fields side, cell and how, and may have moment; got {', '.join(body)}"
            )
        try:
            fault = parse_fault("{moment}:{how}:{side}:{cell}@".format(**body) + str(self._facts()["rollout_id"]))
        except ValueError as error:
            raise HTTPException(400, str(error)) from None
        return await run_in_threadpool(self._do, str(fault), fault.side, fault.cell, lambda: self._faults.inject(fault))

    async def _body(self, request: Request) -> dict[str, Any]:
        """Check the token, then read the JSON body."""
        require_token(request, self.token, "a change needs this run's token: Authorization: Bearer …")
        return await read_json_object(request, _MAX_BODY, _BODY_S)

    def _do(self, what: str, side: str, cell: int, change: Callable[[], None]) -> Response:
        """Apply `change`. Respond with 404 for an unknown cell, and with 409 if its state does not allow the change."""
        known = {entry["cell"] for entry in self.status()[side]} if side in SIDES else set()
        if cell not in known:
            cells = ", ".join(map(str, sorted(known)))
            raise HTTPException(404, f"there is no {noun_of(side)} {cell}; {noun_of(side)}s are {cells}")
        try:
            change()
        except ValueError as error:
            raise HTTPException(409, str(error)) from error
        return JSONResponse({"done": f"{what}, {noun_of(side)} {cell}"})


async def _problem(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return JSONResponse({"error": error.detail}, status_code=error.status_code, headers=error.headers)


def prometheus(status: Mapping[str, Any]) -> bytes:
    """Render the run's status in the Prometheus text format."""
    registry = CollectorRegistry()

    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"trainer_hooks_{name}", text, labels, registry=registry)

    gauge("rollout_id", "Current rollout").set(status["rollout_id"])
    gauge("version", "Weight version").set(status["version"])
    gauge("quorum_id", "Id of the latest quorum").set(status["quorum"]["quorum_id"])
    gauge("quorum_cells", "Trainer cells in the latest quorum").set(len(status["quorum"]["members"]))
    state = gauge("cell_state", "1 for the cell's current state", "side", "cell", "state")
    incarnation = gauge("cell_incarnation", "Increases each time the cell restarts", "side", "cell")
    for side in SIDES:
        for entry in status[side]:
            name = "critic" if entry.get("role") == "critic" else side
            state.labels(name, entry["cell"], entry["state"]).set(1)
            incarnation.labels(name, entry["cell"]).set(entry["incarnation"])
    return generate_latest(registry)


def shown(cell: Cell) -> dict[str, Any]:
    """Return a cell's entry in the status response."""
    return {
        "cell": cell.index,
        "state": cell.state.value,
        "incarnation": cell.incarnation,
        "cause": str(cell.cause or ""),
    }
