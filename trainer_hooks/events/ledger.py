"""The ledger records how long each cell and server has run on each set of GPUs, and how often it failed there.

A GPU set ("place" in the event log and in names) is the GPUs of one cell or server. A failure rarely shows whether the
hardware, the software or an outage caused it, so failures only rank the GPU sets. Only a confirmed hardware fault keeps
cells off a GPU. The ledger is not thread-safe.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from trainer_hooks.events.log import Event

#: Ray's node ID, and the GPU's index or, if that is unknown, a name of its bundle. A rebooted node gets a new ID.
type Gpu = tuple[str, int | str]
type GpuSet = frozenset[Gpu]
#: The role of a cell, or "rollout" for a server, and its index.
type Owner = tuple[str, int]

#: Seconds after which a move is forgotten, and nodes that failed without a confirmed fault are no longer avoided.
MEMORY_S = 24 * 3600.0
#: Seconds after which a cell that cannot start or connect may go back to a GPU set that it has left.
_RETURN_S = 3600.0


def owner_of(fields: Mapping[str, Any]) -> Owner:
    """Return the (role, index) of the cell or server that an event is about, given the event's fields."""
    if fields.get("side") == "rollout":  # A heal may name no side.
        return "rollout", fields["cell"]
    return fields.get("role", "actor"), fields["cell"]


def noun_of(role: str) -> str:
    """Return what messages call a cell of this side or role, such as "server" or "critic cell"."""
    return "server" if role == "rollout" else f"{'trainer' if role == 'actor' else role} cell"


def name_of(owner: Owner) -> str:
    """Return what the dashboard and the audit call a cell or server."""
    role, index = owner
    return f"{noun_of(role)} {index}"


def plural(count: int, noun: str) -> str:
    """Return a count with its noun, as in "1 failure" and "2 failures"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _place_in(event: Event) -> GpuSet:
    return frozenset(map(tuple, event.get("places", ())))


@dataclass
class Record:
    """The history of one cell or server on one GPU set.

    Attributes:
        gpus: The name of the GPU set, for an operator.
        since: When its current period of service began, or None. `served_s` is the total length of the earlier periods.
        failures: All its failures: deaths in service, plus `failed_attempts`, those to start or to connect to other
            cells. The last one was at `failed_at`.
        is_doubtful: Whether its last attempt to start or connect failed, and is not explained by an outage that has
            since ended.
        left_at: When it moved to other GPUs because it kept failing.
    """

    gpus: str
    served_s: float = 0.0
    since: float | None = None
    failures: int = 0
    failed_attempts: int = 0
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

    def describe(self) -> str:
        attempts = self.failed_attempts
        service = f"{plural(self.failures - attempts, 'failure')} in {self.served_s / 3600:.1f} h of service"
        return service + (f", and {plural(attempts, 'failed attempt')} to start or connect" if attempts else "")


class Ledger:
    """The failure history of a run's GPU sets, built from the run's events in order.

    The logs of earlier releases contribute only their GPU exclusions.

    Attributes:
        now: The time of the latest event. The caller may advance it.
        records: The history of each cell or server on each GPU set. The GPU sets are in the order of their first use.
        exclusions: The `gpus_excluded` events that come from a confirmed hardware fault and were not lifted.
        excluded_gpus: The GPUs of those events, on which nothing may start.
    """

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.now = 0.0
        self.records: dict[Owner, dict[GpuSet, Record]] = defaultdict(dict)
        self.exclusions: list[Event] = []
        self.excluded_gpus: set[Gpu] = set()
        self._unreachable: list[tuple[float, set[str]]] = []
        for event in events:
            self.see(event)

    def see(self, event: Event) -> None:
        if event.kind == "run_started":
            self.end_service()
        self.now = max(self.now, event.time)
        place = _place_in(event)
        if event.kind == "gpus_excluded" and "chance" not in event.fields:  # Earlier releases also logged guesses.
            self.exclusions.append(event)
            self.excluded_gpus |= place
        elif event.kind == "cell_resumed" or event.get("outcome") == "cleared":
            self.excluded_gpus -= place
            self.exclusions = [
                exclusion
                for exclusion in self.exclusions
                if _place_in(exclusion) & self.excluded_gpus or not _place_in(exclusion)
            ]
        elif event.kind == "place":
            self._record(owner_of(event.fields), place, event["gpus"], event["outcome"])

    def end_service(self) -> None:
        """Record that the driver has exited, which ends the service of all cells and servers.

        Their earlier moves are forgotten too, because the driver's reservation of the GPUs that they left has ended.
        """
        for _, record in self._all():
            record.end_service(self.now)
            record.left_at = -math.inf

    def _record(self, owner: Owner, place: GpuSet, gpus: str, outcome: str) -> None:
        records = self.records[owner]
        record = records.setdefault(place, Record(gpus))
        if outcome == "unreachable":
            self._unreachable.append((self.now, {node for node, _ in place}))
            return
        if outcome in ("failed", "cut_off"):
            record.is_doubtful = outcome == "cut_off" or record.since is None
            record.failures += 1
            record.failed_attempts += record.is_doubtful
            record.failed_at = self.now
        record.end_service(self.now)
        if outcome == "abandoned":
            record.left_at = self.now
        elif outcome == "serving":
            was_outage = record.is_doubtful  # It now works on the GPUs where it has just failed.
            for earlier in records.values():
                if earlier.is_doubtful:
                    earlier.left_at = -math.inf
                    earlier.is_doubtful = not was_outage
            record.since = self.now

    def _all(self) -> Iterator[tuple[GpuSet, Record]]:
        return (entry for records in self.records.values() for entry in records.items())

    def left_lately(self, owner: Owner) -> list[GpuSet]:
        """Return the GPU sets that a cell or server has left within the last day because it kept failing there."""
        return [place for place, record in self.records[owner].items() if record.left_at > self.now - MEMORY_S]

    def may_return(self, owner: Owner, here: GpuSet, other: GpuSet) -> bool:
        """Return whether a cell or server that gets no new GPUs should move from `here` back to the GPU set `other`.

        It should if it cannot start or connect `here`, and left `other` so long ago that the problem there may be over.
        """
        records = self.records[owner]
        cannot_work = here in records and records[here].is_doubtful
        left = [place for place, record in records.items() if record.left_at < self.now - _RETURN_S]
        return cannot_work and any(other & place for place in left)

    def may_work_now(self, owner: Owner, place: GpuSet) -> bool:
        """Return whether another cell or server has started on these GPUs since `owner` failed to start or connect."""
        owner_record = self.records[owner].get(place)
        if owner_record is None or not owner_record.is_doubtful:
            return False
        return any(gpus & place and (record.since or 0.0) > owner_record.failed_at for gpus, record in self._all())

    def sort_key(self, place: GpuSet) -> tuple[bool, float]:
        """Return a key that sorts GPU sets from best to worst.

        Sets that are avoided, or on which the last attempt to start or connect failed, come last. Within each of the
        two groups, sets with fewer failures per second of service come first.
        """
        records = [record for gpus, record in self._all() if gpus & place]
        doubtful = self.avoids(place) or any(record.is_doubtful for record in records)
        return doubtful, sum(record.failures / (record.service_s(self.now) + 1.0) for record in records)

    def is_free(self, place: GpuSet) -> bool:
        """Return whether no cell or server is running on these GPUs, and none of them is confirmed faulty."""
        is_used = any(gpus & place and record.since is not None for gpus, record in self._all())
        return self.excluded_gpus.isdisjoint(place) and not is_used

    @property
    def unreachable(self) -> list[set[str]]:
        """The nodes that the run has left within the last day, as one set per restart.

        Each of these restarts happened because no replacement cell could reach the live cells on those nodes.
        """
        return [nodes for time, nodes in self._unreachable if time > self.now - MEMORY_S]

    def avoids(self, place: GpuSet) -> bool:
        """Return whether a restarted run should load its state on other GPUs than these.

        It should if one of them is confirmed faulty, or is on a node that was unreachable at the latest such restart.
        """
        was_unreachable = any(node in nodes for node, _ in place for nodes in self.unreachable[-1:])
        return bool(place & self.excluded_gpus) or was_unreachable

    def describe(self) -> list[str]:
        """For each cell or server that has ever failed, return one line per GPU set that it used, most failures first."""
        totals: dict[tuple[Owner, str], Record] = {}
        for owner, records in sorted(self.records.items()):
            if not any(record.failures for record in records.values()):
                continue
            for record in records.values():  # The same GPUs have another record in each Ray cluster.
                total = totals.setdefault((owner, record.gpus), Record(record.gpus))
                total.served_s += record.service_s(self.now)
                total.failures += record.failures
                total.failed_attempts += record.failed_attempts
        ranked = sorted(totals.items(), key=lambda entry: -entry[1].failures)
        return [f"{gpus}, under {name_of(owner)}: {total.describe()}" for (owner, gpus), total in ranked]
