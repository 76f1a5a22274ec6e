"""What has happened on each place that a run's cells and servers have used, and what follows from that.

A place is the GPUs of one cell or server. Failures rarely tell a faulty place from faulty software or an outage, so they
only order the places. A proof alone keeps a cell off a GPU. The ledger is not thread-safe.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from trainer_hooks.log import Event

#: Ray's node ID, and the GPU's index or, if that is unknown, a name of its bundle. A rebooted node gets a new ID.
type Gpu = tuple[str, int | str]
type Place = frozenset[Gpu]
#: The role of a cell, or "rollout" for a server, and its index.
type Owner = tuple[str, int]

#: Seconds after which a move no longer counts, and a place that was unreachable is no longer avoided.
_MEMORY_S = 24 * 3600.0
#: Seconds after which a cell that cannot start or link goes back to a place that it has left.
_RETURN_S = 3600.0


def owner_of(fields: Mapping[str, Any]) -> Owner:
    """Return the cell or server that an event's fields name."""
    if fields["side"] == "rollout":
        return "rollout", fields["cell"]
    return fields.get("role", "actor"), fields["cell"]


def _place_in(event: Event) -> Place:
    return frozenset(map(tuple, event.get("places", ())))


@dataclass
class Record:
    """One cell or server on one place.

    Attributes:
        gpus: The place's name for an operator.
        since: When its current service began, or None. `served_s` has the earlier ones.
        failures: Its deaths in service, and its `failed_tries` to start or to link. The last one was at `failed_at`.
        is_doubtful: Whether its last try has failed, and no outage that has ended explains that.
        left_at: When it moved away because it kept failing.
    """

    gpus: str
    served_s: float = 0.0
    since: float | None = None
    failures: int = 0
    failed_tries: int = 0
    failed_at: float = -math.inf
    is_doubtful: bool = False
    left_at: float = -math.inf

    def service_s(self, now: float) -> float:
        if self.since is None:
            return self.served_s
        return self.served_s + now - self.since

    def end_service(self, now: float) -> None:
        self.served_s = self.service_s(now)
        self.since = None

    def describe(self, now: float) -> str:
        tries = self.failed_tries
        service = f"{self.failures - tries} failure(s) in {self.service_s(now) / 3600:.1f} h of service"
        return service + (f", and {tries} failed start(s) or link(s)" if tries else "")


class Ledger:
    """Follows the events of a run, in order. The logs of earlier releases contribute only their exclusions.

    Attributes:
        now: The time of the latest event. The caller may advance it.
        records: By owner and place. The places are in the order of their first use.
        exclusions: The `gpus_excluded` events that rest on a proof and were not lifted.
        proved: Their GPUs, on which nothing may start.
    """

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.now = 0.0
        self.records: dict[Owner, dict[Place, Record]] = defaultdict(dict)
        self.exclusions: list[Event] = []
        self.proved: set[Gpu] = set()
        self._unreachable: list[tuple[float, set[str]]] = []
        for event in events:
            self.see(event)

    def see(self, event: Event) -> None:
        """Account for the next event."""
        if event.kind == "run_started":
            self.end_service()
        self.now = max(self.now, event.time)
        place = _place_in(event)
        if event.kind == "gpus_excluded" and "chance" not in event.fields:  # Earlier releases also logged guesses.
            self.exclusions.append(event)
            self.proved |= place
        elif event.kind == "cell_resumed" or event.get("outcome") == "cleared":
            self.proved -= place
            self.exclusions = [one for one in self.exclusions if _place_in(one) & self.proved or not _place_in(one)]
        elif event.kind == "place":
            self._record(owner_of(event.fields), place, event["gpus"], event["outcome"])

    def end_service(self) -> None:
        """Record that the driver has ended, and with it all cells and servers. It no longer holds the places it left."""
        for _, record in self._all():
            record.end_service(self.now)
            record.left_at = -math.inf

    def _record(self, owner: Owner, place: Place, gpus: str, outcome: str) -> None:
        records = self.records[owner]
        record = records.setdefault(place, Record(gpus))
        if outcome == "unreachable":
            self._unreachable.append((self.now, {node for node, _ in place}))
            return
        if outcome in ("failed", "cut_off"):
            record.is_doubtful = outcome == "cut_off" or record.since is None
            record.failures += 1
            record.failed_tries += record.is_doubtful
            record.failed_at = self.now
        record.end_service(self.now)
        if outcome == "abandoned":
            record.left_at = self.now
        elif outcome == "serving":
            was_outage = record.is_doubtful  # It works where it has just failed.
            for other in records.values():
                if other.is_doubtful:
                    other.left_at = -math.inf
                    other.is_doubtful = not was_outage
            record.since = self.now

    def _all(self) -> Iterator[tuple[Place, Record]]:
        return (entry for records in self.records.values() for entry in records.items())

    def left_lately(self, owner: Owner) -> list[Place]:
        """Return the places that the owner has left within a day because it kept failing."""
        return [place for place, record in self.records[owner].items() if record.left_at > self.now - _MEMORY_S]

    def may_return(self, owner: Owner, here: Place, other: Place) -> bool:
        """Return whether an owner that gets no new place should try an earlier one, where all may be well by now."""
        records = self.records[owner]
        cannot_work = here in records and records[here].is_doubtful
        left = [place for place, record in records.items() if record.left_at < self.now - _RETURN_S]
        return cannot_work and any(other & place for place in left)

    def may_work_now(self, owner: Owner, place: Place) -> bool:
        """Return whether another cell or server has started on a place since this owner's last try there has failed."""
        own = self.records[owner].get(place)
        if own is None or not own.is_doubtful:
            return False
        return any(other & place and (record.since or 0.0) > own.failed_at for other, record in self._all())

    def sort_key(self, place: Place) -> tuple[bool, float]:
        """Order places, best first.

        Those that are avoided, or whose last start or link has failed, come last. Then fewer failures per second win.
        """
        records = [record for other, record in self._all() if other & place]
        doubtful = self.avoids(place) or any(record.is_doubtful for record in records)
        return doubtful, sum(one.failures / (one.service_s(self.now) + 1.0) for one in records)

    def is_free(self, place: Place) -> bool:
        """Return whether nothing serves on a place, and none of its GPUs was proved faulty."""
        is_used = any(other & place and record.since is not None for other, record in self._all())
        return self.proved.isdisjoint(place) and not is_used

    @property
    def unreachable(self) -> list[set[str]]:
        """The nodes that the run has lately left with a restart, each time because no replacement could reach them."""
        return [nodes for time, nodes in self._unreachable if time > self.now - _MEMORY_S]

    def avoids(self, place: Place) -> bool:
        """Return whether a restarted run should load its state elsewhere. A later guess replaces an earlier one."""
        return bool(place & self.proved) or any(node in nodes for node, _ in place for nodes in self.unreachable[-1:])

    def describe(self) -> list[str]:
        """Return one line for each place of the cells and servers that have failed. Those with most failures come first."""
        places = [
            (record, f"{record.gpus}, under {role} cell {cell}: {record.describe(self.now)}")
            for (role, cell), records in sorted(self.records.items())
            if any(record.failures for record in records.values())
            for record in records.values()
        ]
        return [line for _, line in sorted(places, key=lambda place: -place[0].failures)]
