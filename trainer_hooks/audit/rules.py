"""The base class of the audit's rule groups, and the rules for a log's start and end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from trainer_hooks.events.log import Event

Problems = Iterator[str]


class Rules:
    """A group of rules. Its `on_<kind>` methods yield the problems of an event. `run` is the latest `run_started`."""

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.run = Event(0, 0.0, "run_started", {})

    def see(self, event: Event) -> Iterable[str]:
        """Pass an event to its `on_<kind>` method, and return the problems that it finds."""
        if event.kind == "run_started":
            self.run = event
        handler = getattr(self, f"on_{event.kind}", None)
        return (handler(event) or ()) if handler is not None else ()

    def end(self, unfinished: bool) -> Iterable[str]:
        """Return the problems that only show at the end of the log."""
        return ()


class RunRules(Rules):
    """Checks that a log begins with `run_started` and ends with `run_finished`, and that every later start is a resume."""

    _last: Event | None = None

    def see(self, event: Event) -> Problems:
        before, self._last = self._last, event
        resumes = event.kind == "run_started" and event.get("resumed", False)
        if before is None:
            if event.kind != "run_started":
                yield "the log must begin with run_started"
        elif before.kind == "run_finished" and not resumes:
            yield "follows run_finished, but is not a resume"
        elif event.kind == "run_started" and not resumes:
            yield "a second run_started that is not a resume"

    def end(self, unfinished: bool) -> Problems:
        if self._last is None:
            yield "the log is empty"
        elif not unfinished and self._last.kind != "run_finished":
            yield f"the log ends with {self._last.kind} (event {self._last.seq}), not with run_finished"
