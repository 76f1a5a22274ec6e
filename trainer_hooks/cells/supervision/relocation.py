"""Move cells and servers that keep failing to other GPUs, and report the ledger's verdicts."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from trainer_hooks.cells.supervision.hardware import Slot, SlotTable, describe_gpus, has_lost_node, is_placed, place_of
from trainer_hooks.ledger import Gpu, Ledger, Owner, Place, owner_of
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)

#: How many other places a cell tries while none of them is better.
_OTHER_PLACES = 2
#: Seconds for which a request for new GPUs is preferred to idle ones on which a start or a link has failed.
_PATIENCE_S = 30.0

#: The fields that name a cell or server in the event log.
type Named = Mapping[str, Any]


class _Request(NamedTuple):
    table: SlotTable
    slots: list[Slot]
    time: float


class Relocation:
    """Keeps the ledger of a run, and acts on it for all its cells and servers. It is thread-safe and has no threads.

    Args:
        ledger: That of the run's earlier drivers.
    """

    def __init__(self, log: EventLog, ledger: Ledger | None = None) -> None:
        self.ledger = ledger or Ledger()
        self.ledger.end_service()
        self._log = log
        self._lock = threading.RLock()
        self._requests: dict[Owner, _Request] = {}
        self._stuck: set[Owner] = set()
        self._slots: dict[Gpu, Slot] = {}

    def _append(self, kind: str, named: Named, place: Place, **fields: Any) -> None:
        with self._lock:
            self.ledger.see(self._log.append(kind, **named, places=sorted(place, key=str), **fields))

    def note(self, named: Named, slots: Sequence[Slot], outcome: str) -> None:
        """Record what has happened to a cell on these GPUs, if they are known. See the event `place`."""
        if place := place_of(slots):
            self._slots.update({gpu: slot for slot in slots for gpu in place_of([slot])})
            self._append("place", named, place, gpus=_name(slots), outcome=outcome)

    def exclude(self, named: Named, place: Place, gpus: str, evidence: str, **chance: float) -> None:
        """Name faulty GPUs to the operator. Without a `chance`, the evidence is a proof."""
        side, cell = named["side"], named["cell"]
        logger.warning("%s cell %d no longer uses %s (%s). Check this hardware.", side, cell, gpus, evidence)
        self._append("gpus_excluded", named, place, gpus=gpus, cause=evidence, **chance)

    def readmit(self, named: Named, slots: Sequence[Slot]) -> None:
        """Log that a cell is resumed on these GPUs, and lift their exclusion."""
        self._withdraw(owner_of(named))
        self._append("cell_resumed", named, place_of(slots) & self.ledger.excluded)

    def avoids(self, slots: Sequence[Slot]) -> bool:
        """See `Ledger.avoids`."""
        with self._lock:
            self.ledger.now = time.time()
            return self.ledger.avoids(place_of(slots))

    def note_useful_work(self, named: Named, *, still_wants_spare: bool) -> None:
        """Revise the verdicts on a cell's places, because their control has grown."""
        owner, ledger = owner_of(named), self.ledger
        with self._lock:
            if not still_wants_spare:
                self._withdraw(owner)
            ledger.now = time.time()
            for place, record in list(ledger.records[owner].items()):
                verdict = ledger.verdict(owner, place)
                if verdict is not None and ledger.excluded.isdisjoint(verdict.gpus):
                    gpus = _name([self._slots[gpu] for gpu in sorted(verdict.gpus, key=str) if gpu in self._slots])
                    self.exclude(named, verdict.gpus, gpus or record.gpus, verdict.evidence, chance=verdict.chance)
                elif verdict is None and (cleared := ledger.named_by(owner) & place - ledger.proved):
                    logger.warning("The failures on %s no longer stand out, so the run may use it again.", record.gpus)
                    self._append("place", named, cleared, gpus=record.gpus, outcome="cleared")

    def move(
        self, named: Named, table: SlotTable, span: range, failed_on: Sequence[Slot], ranks: Sequence[int] | None = None
    ) -> None:
        """Give a cell that is given up the best free place, if it should move and one is there. Call this repeatedly.

        Args:
            span: The slots of `table` that move together.
            failed_on: The GPUs on which it was given up. Those who share them may have moved it since.
            ranks: The ranks that the failure names. If given, the first move may leave only the suspect nodes.
        """
        owner, ledger = owner_of(named), self.ledger
        slots = table.slots
        place = place_of(slots[span.start : span.stop])
        is_there = place_of(failed_on) <= place
        must_leave = not ledger.proved.isdisjoint(place)
        if not (all(slots[index].node for index in span) and (is_there or must_leave)):
            return
        with self._lock:
            ledger.now = time.time()
            tried = [other for other in ledger.tried_in_vain(owner) if other != place_of(failed_on)]
            may_request = len(tried) < _OTHER_PLACES
            if not (may_request or must_leave):
                if owner not in self._stuck:
                    logger.warning(
                        "%s cell %d keeps failing on other GPUs too, so the cause is probably software, a setting or "
                        "an outage. It is restarted where it is.", *owner,
                    )  # fmt: skip
                self._stuck.add(owner)
                return
            indices = span if ranks is None else table.suspect_part(span, () if tried else ranks)
            old = [slots[index] for index in indices]
            spare = self._next_place(owner, table, old, () if must_leave else tried, may_request)
            if spare is not None:
                table.occupy(indices, spare)
                table.release(old)
                self._stuck.discard(owner)
                logger.warning("%s cell %d leaves %s, and tries other GPUs.", *owner, _name(old))
                self.note(named, failed_on if is_there else (), "abandoned")

    def _next_place(
        self, owner: Owner, table: SlotTable, like: list[Slot], tried: Sequence[Place], may_request: bool
    ) -> list[Slot] | None:
        """Prefer an idle place without doubts, then new GPUs from Ray, and then any other idle place."""
        ranked = []
        for slots in table.idle:
            if len(slots) == len(like) and is_placed(slots):
                place = frozenset() if has_lost_node(slots) else place_of(slots)  # Ray has given it other GPUs.
                if self.ledger.is_free(place) and not any(place & other for other in tried):
                    ranked.append((self.ledger.rank(place), slots))
        (is_doubtful, _), best = min(ranked, key=lambda entry: entry[0], default=((True, 0.0), None))
        if is_doubtful and may_request:
            if owner not in self._requests or len(self._requests[owner].slots) != len(like):
                self._withdraw(owner)
                self._requests[owner] = _Request(table, table.reserve(like), time.monotonic())
            if is_placed(self._requests[owner].slots):
                return self._requests.pop(owner).slots
            if time.monotonic() < self._requests[owner].time + _PATIENCE_S:
                return None
        if best is not None:
            self._withdraw(owner)
            table.idle.remove(best)
        return best

    def _withdraw(self, owner: Owner) -> None:
        if request := self._requests.pop(owner, None):
            request.table.release(request.slots)


def _name(slots: Sequence[Slot]) -> str:
    return describe_gpus(slots) or " and ".join(dict.fromkeys(f"node {slot.address}" for slot in slots))
