"""Follow a run's event log to its state and its account. The dashboard, `report` and `status` all read a run this way."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import closing
from pathlib import Path

from trainer_hooks.events.account import Account
from trainer_hooks.events.heartbeat import last_beat
from trainer_hooks.events.log import Event, LogReader, kind_of
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.events.run_state import PER_CELL_KINDS, RunState, State

_PER_CELL = {kind.encode() for kind in PER_CELL_KINDS}
_SERVER = re.compile(rb'"rollout_cell":(\d+)')


class RunReader:
    """Reads the log in a run's directory, which may still be growing."""

    def __init__(self, run: Path) -> None:
        self.log, self.progress, self.health = LogReader(run / "events.jsonl"), RunState(), RunHealth()
        self._serving: set[int] = set()
        self._skipped = b""

    def read(self) -> Generator[Event | bytes, None, None]:
        """Account for the new events, and yield them. See `iter_events` for the errors.

        Most events of a large run change neither its state nor its account. Those are yielded without being decoded.
        """
        with closing(self.log.read_bodies()) as bodies:
            for body in bodies:
                if self._is_routine(kind := kind_of(body), body):
                    self._skipped = body
                    yield body
                    continue
                if kind == b"run_started" and self._skipped:  # The last event of a killed launch dates its end.
                    self.health.see(self.log.decode(self._skipped))
                event, self._skipped = self.log.decode(body), b""
                self._follow_servers(event)
                self.health.see(event)
                self.progress.see(event)
                yield event

    def state(self, now: float) -> State | None:
        """Return the run's state at the time `now`, or None before its first event."""
        return self.progress.at(now, last_beat(self.log.path.parent))

    def account(self, state: State | None) -> Account:
        """Return the account of a run in this state. The cause of a killed driver is the `seq` of the next event."""
        return self.health.account(self.log.count, state.since) if state and state.is_killed else self.health.account()

    def _is_routine(self, kind: bytes, body: bytes) -> bool:
        """Return whether an event is a cell's work, a decision to commit, or a weight update of a serving server."""
        if kind == b"refit":
            server = _SERVER.search(body)
            return server is not None and int(server[1]) in self._serving and b'"ok":true' in body
        return kind in _PER_CELL or (kind == b"decision" and b'"decision":"commit"' in body)

    def _follow_servers(self, event: Event) -> None:
        if event.kind == "refit" and event["ok"]:
            self._serving.add(event["rollout_cell"])
        elif event.kind == "run_started":
            self._serving.clear()
        elif event.get("side") == "rollout":
            self._serving.discard(event["cell"])
