"""What has happened on each place that a run's cells and servers have used, and what follows from that.

A place is the GPUs of one cell or server. One failure rarely tells a faulty place from faulty software or an outage, so
the ledger only records the run's events, and every verdict is derived anew when it is needed. A verdict only orders
places. A proof alone keeps a cell off a GPU. The ledger is not thread-safe.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from trainer_hooks.log import Event

#: Ray's node ID, and the GPU's index or, if that is unknown, a name of its bundle. A rebooted node gets a new ID.
type Gpu = tuple[str, int | str]
type Place = frozenset[Gpu]
#: The role of a cell, or "rollout" for a server, and its index.
type Owner = tuple[str, int]

#: A place is faulty if chance alone would put so many of the failures there less often than this.
_CHANCE = 0.001
#: Failures of different cells on different nodes within this many seconds may have one cause.
_TOGETHER_S = 120.0
#: Deaths within this many seconds may have one passing cause, so they are no independent events.
_PASSING_S = 1200.0
#: A place's deaths are nothing special if the other cells have meanwhile had this share of as many, on average.
_COMMON = 1 / 3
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
class _Failure:
    time: float
    owner: Owner
    nodes: set[str]
    is_try: bool
    #: The starts before a failed try, or the seconds in service before a death, on its place.
    after: float
    is_shared: bool = False


@dataclass
class Record:
    """One cell or server on one place.

    Attributes:
        gpus: The place's name for an operator.
        starts: How often it has started there and received the weights.
        since: When its current service began, or None. `served_s` has the earlier ones.
        failures: Its deaths in service, and its tries to start or to link that have failed.
        is_doubtful: Whether its last try has failed, and no outage that has ended explains that.
        left_at: When it moved away because it kept failing.
    """

    gpus: str
    starts: int = 0
    served_s: float = 0.0
    since: float | None = None
    failures: list[_Failure] = field(default_factory=list)
    is_doubtful: bool = False
    left_at: float = -math.inf

    def service_s(self, now: float) -> float:
        if self.since is None:
            return self.served_s
        return self.served_s + now - self.since

    def end_service(self, now: float) -> None:
        self.served_s = self.service_s(now)
        self.since = None

    def own_failures(self, *, tries: bool) -> list[_Failure]:
        """Return the failed tries or the deaths, without those that other cells have shared."""
        return [one for one in self.failures if one.is_try == tries and not one.is_shared]

    def keeps_failing(self, *, tries: bool) -> bool:
        """Return whether there are several `own_failures`. Deaths must be further apart than a passing fault lasts."""
        failures = self.own_failures(tries=tries)
        return len(failures) > 1 and (tries or failures[-1].time - failures[0].time > _PASSING_S)

    def tally(self, now: float, *, tries: bool) -> tuple[int, float]:
        """Return the number of `own_failures`, and all tries or else the seconds in service."""
        count = len(self.own_failures(tries=tries))
        if tries:
            return count, count + self.starts
        return count, self.service_s(now)

    def describe(self, now: float) -> str:
        tries = sum(one.is_try for one in self.failures)
        service = f"{len(self.failures) - tries} failure(s) in {self.service_s(now) / 3600:.1f} h of service"
        return service + (f", and {tries} failed start(s) or link(s)" if tries else "")


class Verdict(NamedTuple):
    """The GPUs of a faulty place that its control does not share, and the chance that the numbers are a coincidence."""

    gpus: Place
    chance: float
    evidence: str


class Ledger:
    """Follows the events of a run, in order. The logs of earlier releases contribute only their exclusions.

    Attributes:
        now: The time of the latest event. The caller may advance it.
        records: By owner and place. The places are in the order of their first use.
        exclusions: The `gpus_excluded` events that were not lifted.
        excluded: Their GPUs.
        proved: Those of them that were proved faulty, and on which nothing may start.
    """

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.now = 0.0
        self.records: dict[Owner, dict[Place, Record]] = defaultdict(dict)
        self.exclusions: list[Event] = []
        self.excluded: set[Gpu] = set()
        self.proved: set[Gpu] = set()
        self._unreachable: list[tuple[float, set[str]]] = []
        self._recent: list[_Failure] = []
        for event in events:
            self.see(event)

    def see(self, event: Event) -> None:
        """Account for the next event."""
        if event.kind == "run_started":
            self.end_service()
        self.now = max(self.now, event.time)
        place = _place_in(event)
        if event.kind == "gpus_excluded":
            self.exclusions.append(event)
            self.excluded |= place
            if "chance" not in event.fields:
                self.proved |= place
        elif event.kind == "cell_resumed" or event.get("outcome") == "cleared":
            self.excluded -= place
            self.proved -= place
            self.exclusions = [one for one in self.exclusions if _place_in(one) & self.excluded or not _place_in(one)]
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
            after = record.starts if record.is_doubtful else record.service_s(self.now)
            self._add(record, _Failure(self.now, owner, {node for node, _ in place}, record.is_doubtful, after))
        record.end_service(self.now)
        if outcome == "abandoned":
            record.left_at = self.now
        elif outcome == "serving":
            was_outage = record.is_doubtful  # It works where it has just failed.
            for other in records.values():
                if other.is_doubtful:
                    other.left_at = -math.inf
                    other.is_doubtful = not was_outage
            record.starts += 1
            record.since = self.now

    def _add(self, record: Record, new: _Failure) -> None:
        self._recent = [one for one in self._recent if one.time > self.now - _TOGETHER_S]
        for one in self._recent:
            if one.is_try == new.is_try and one.owner != new.owner and one.nodes.isdisjoint(new.nodes):
                one.is_shared = new.is_shared = True
        self._recent.append(new)
        record.failures.append(new)

    def _all(self) -> Iterator[tuple[Place, Record]]:
        return (entry for records in self.records.values() for entry in records.items())

    def verdict(self, owner: Owner, place: Place) -> Verdict | None:
        """Return why a place is faulty, if the best one that its owner has used since did far better.

        An earlier place is no control, because faulty software may have begun to fail only later. Failures that have
        followed the owner from one place to the next count against neither, because their cause may simply have ended.
        """
        records = self.records[owner]
        places = list(records)
        at = places.index(place)
        for tries in (False, True):
            count, extent = records[place].tally(self.now, tries=tries)
            later = [other for other in places[at + 1 :] if place - other]
            if not (later and records[place].keeps_failing(tries=tries)):
                continue
            if at in self._followed(list(records.values()), tries=tries):
                continue
            tallies = {other: records[other].tally(self.now, tries=tries) for other in later}
            best = max(tallies, key=lambda other: tallies[other][1] / (tallies[other][0] + 1))
            chance = _chance(count, extent, *tallies[best])
            if chance < _CHANCE and (tries or not self._were_common(owner, records[place])):
                here, there = records[place].describe(self.now), records[best].describe(self.now)
                return Verdict(place - best, chance, f"{here} there, against {there} on {records[best].gpus}")
        return None

    def _were_common(self, owner: Owner, record: Record) -> bool:
        """Return whether the other cells of the owner's role, on other nodes, died nearly as often at the same time."""
        own = record.own_failures(tries=False)
        peers = [records for other, records in self.records.items() if other != owner and other[0] == owner[0]]
        deaths = [one for records in peers for record in records.values() for one in record.failures if not one.is_try]
        count = sum(own[0].time <= one.time <= own[-1].time and one.nodes.isdisjoint(own[0].nodes) for one in deaths)
        return count > 0 and count / len(peers) >= _COMMON * len(own)

    def _followed(self, records: Sequence[Record], *, tries: bool) -> set[int]:
        """Return the positions of the places from which and to which repeated failures have followed their owner.

        They have if the next failure came before the quiet in between could have got the earlier place named.
        """
        followed = set()
        failing = [at for at, record in enumerate(records) if record.own_failures(tries=tries)]
        for earlier, later in pairwise(failing):
            count, extent = records[earlier].tally(self.now, tries=tries)
            quiet = sum(record.tally(self.now, tries=tries)[1] for record in records[earlier + 1 : later])
            quiet += records[later].own_failures(tries=tries)[0].after
            if count > 1 and _chance(count, extent, 0, quiet) >= _CHANCE:
                followed |= {earlier, later}
        return followed

    def revisions(self, owner: Owner) -> tuple[list[Verdict], Place]:
        """Return the verdicts on the owner's places that are new, and the GPUs whose verdict no longer holds."""
        verdicts = list(filter(None, (self.verdict(owner, place) for place in self.records[owner])))
        named = frozenset(gpu for one in self.exclusions if owner_of(one.fields) == owner for gpu in _place_in(one))
        cleared = (named & self.excluded).difference(self.proved, *(verdict.gpus for verdict in verdicts))
        return [verdict for verdict in verdicts if verdict.gpus - self.excluded], cleared

    def name_of(self, gpus: Place) -> str:
        """Name the places that contain any of these GPUs."""
        return " and ".join(dict.fromkeys(record.gpus for place, record in self._all() if place & gpus))

    def tried_in_vain(self, owner: Owner) -> list[Place]:
        """Return the places that the owner has left lately, without finding a better one."""
        left = [place for place, record in self.records[owner].items() if record.left_at > self.now - _MEMORY_S]
        return [place for place in left if self.verdict(owner, place) is None]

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
        return any(other & place and (record.since or 0.0) > own.failures[-1].time for other, record in self._all())

    def sort_key(self, place: Place) -> tuple[bool, float]:
        """Order places, best first.

        Those that are avoided, or whose last start or link has failed, come last. Then fewer failures per second win.
        """
        records = [record for other, record in self._all() if other & place]
        doubtful = self.avoids(place) or any(record.is_doubtful for record in records)
        return doubtful, sum(len(one.failures) / (one.service_s(self.now) + 1.0) for one in records)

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
        return bool(place & self.excluded) or any(node in nodes for node, _ in place for nodes in self.unreachable[-1:])

    def describe(self) -> list[str]:
        """Return one line for each place of the cells and servers that have failed."""
        return [
            f"{record.gpus}, under {role} cell {cell}: {record.describe(self.now)}"
            for (role, cell), records in sorted(self.records.items())
            if any(record.failures for record in records.values())
            for record in records.values()
        ]


def _chance(count: int, extent: float, other_count: int, other_extent: float) -> float:
    """Return the chance that at least `count` of all failures fall into `extent`, if the place makes no difference."""
    if not (extent > 0 and other_extent > 0):
        return 1.0
    total = count + other_count
    here, there = (math.log(part / (extent + other_extent)) for part in (extent, other_extent))
    # Exact binomial coefficients would take seconds after weeks of failed tries.
    orders = {k: math.lgamma(k + 1) + math.lgamma(total - k + 1) for k in range(count, total + 1)}
    return sum(math.exp(math.lgamma(total + 1) - orders[k] + k * here + (total - k) * there) for k in orders)
