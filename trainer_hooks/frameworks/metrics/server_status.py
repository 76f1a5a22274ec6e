"""The servers of a slime or Miles run as the control API shows them, derived from the run's events."""

from __future__ import annotations

from typing import Any

from trainer_hooks.events.log import Event

_STATES = {"cell_dead": "dead", "cell_restarted": "ready", "cell_given_up": "given up"}


class ServerStatus:
    """Tracks each server's state and weight version from one driver's events. It is not thread-safe.

    Attributes:
        tokens_per_s: The speed of the latest rollout, or None before the first and if generation goes on in the background.
    """

    def __init__(self) -> None:
        self.tokens_per_s: float | None = None
        self._servers: dict[int, dict[str, Any]] = {}

    def see(self, event: Event) -> None:
        """Update the status with the next event."""
        if event.kind == "generation_began":
            for number in range(event["servers"]):  # An update through the disk logs no refit.
                self._server(number)
        elif event.kind == "generation_ended" and "tokens" in event.fields and not event.get("in_background"):
            self.tokens_per_s = event["tokens"] / max(event["seconds"], 1e-9)
        elif event.kind == "refit" and event["ok"]:
            self._server(event["rollout_cell"]).update(version=event["version"], pair=event["trainer_cell"])
        elif event.kind in _STATES and event["side"] == "rollout":
            server = self._server(event["cell"])
            if event.kind == "cell_restarted" and server["state"] != "ready":
                server["incarnation"] += 1
            server["state"] = _STATES[event.kind]
            server["cause"] = event.get("cause", server["cause"])

    def fields(self) -> dict[str, Any]:
        """Return the entries `tokens_per_s` and `rollout` of /status."""
        return {"tokens_per_s": self.tokens_per_s, "rollout": [dict(server) for server in self._servers.values()]}

    def _server(self, number: int) -> dict[str, Any]:
        first = {"cell": number, "state": "ready", "incarnation": 0, "cause": "", "version": None, "pair": None}
        return self._servers.setdefault(number, first)
