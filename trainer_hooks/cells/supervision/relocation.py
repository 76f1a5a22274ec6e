"""Move cells and servers that keep failing to other GPUs, which are chosen by their failure history in the ledger."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from trainer_hooks.cells.supervision.diagnosis import Cause
from trainer_hooks.cells.supervision.hardware import (
    Slot,
    SlotTable,
    describe_gpus,
    gpu_set_of,
    has_lost_node,
    is_placed,
)
from trainer_hooks.events.ledger import GpuSet, Ledger, Owner, name_of, owner_of
from trainer_hooks.events.log import EventLog

logger = logging.getLogger(__name__)

#: How many other GPU sets a cell tries within a day.
_OTHER_PLACES = 2
#: Seconds to wait for Ray to provide new GPUs, before falling back to idle ones that have had failures.
PATIENCE_S = 30.0

#: The fields that name a cell or server in the event log.
type Named = Mapping[str, Any]


class _Request(NamedTuple):
    table: SlotTable
    slots: list[Slot]
    time: float
    #: The GPUs that the requested ones will replace. The cells and servers that share them also share the request.
    instead_of: list[Slot]


class Relocation:
    """Keeps a run's ledger up to date, and moves its failing cells and servers. It is thread-safe and has no threads.

    Args:
        ledger: The ledger from the run's earlier launches, if any.
    """

    def __init__(self, log: EventLog, ledger: Ledger | None = None) -> None:
        self.ledger = ledger or Ledger()
        self.ledger.end_service()
        self._log = log
        self._lock = threading.RLock()
        self._requests: dict[Owner, _Request] = {}
        self._stuck: set[Owner] = set()
        #: The cells and servers that have done useful work since they last looked for other GPUs.
        self._working: set[Owner] = set()
        #: When each bundle was first seen without a node while idle GPUs existed, by its group, its index and its last
        #: node.
        self._lost_at: dict[tuple[object, int, str], float] = {}
        # The cells and servers that share a range of slots also share their count of moves.
        self._movers: dict[tuple[SlotTable, range], set[Owner]] = {}

    def _append(self, kind: str, named: Named, place: GpuSet, **fields: Any) -> None:
        with self._lock:
            self.ledger.see(self._log.append(kind, **named, places=sorted(place, key=str), **fields))

    def note(self, named: Named, slots: Sequence[Slot], outcome: str) -> None:
        """Log a `place` event with the `outcome` for a cell or server on these GPUs, if the GPUs are known."""
        if place := gpu_set_of(slots):
            self._append("place", named, place, gpus=_name(slots), outcome=outcome)

    def suspect(self, nodes: Iterable[str], cause: Cause = Cause.UNKNOWN) -> None:
        """Log that one of these nodes may be at fault, unless `cause` clears them. A restart then prefers others."""
        if cause.may_be_node and (suspects := sorted(set(nodes) - {""})):
            self._log.append("nodes_suspected", nodes=suspects)

    def exclude(self, named: Named, place: GpuSet, gpus: str, evidence: str) -> None:
        """Exclude GPUs that `evidence` shows to be faulty from the run, and warn the operator."""
        logger.warning("%s no longer uses %s (%s). Check this hardware.", name_of(owner_of(named)), gpus, evidence)
        self._append("gpus_excluded", named, place, gpus=gpus, cause=evidence)

    def readmit(self, named: Named, slots: Sequence[Slot]) -> None:
        """Log that a cell is resumed on these GPUs, and lift their exclusion."""
        self._withdraw(owner_of(named))
        self._append("cell_resumed", named, gpu_set_of(slots) & self.ledger.excluded_gpus)

    def avoids(self, slots: Sequence[Slot]) -> bool:
        """Return whether a restarted run should avoid these GPUs, because they are faulty or were unreachable."""
        with self._lock:
            self.ledger.now = time.time()
            return self.ledger.avoids(gpu_set_of(slots))

    def note_useful_work(self, named: Named, *, still_wants_spare: bool) -> None:
        """Record that a cell has done useful work, and cancel its request for other GPUs unless `still_wants_spare`."""
        with self._lock:
            self._working.add(owner_of(named))
            if not still_wants_spare:
                self._stuck.discard(owner_of(named))
                self._withdraw(owner_of(named))

    def move(
        self, named: Named, table: SlotTable, span: range, failed_on: Sequence[Slot], ranks: Sequence[int] | None = None
    ) -> None:
        """Move a cell that is out of restarts to the best free GPU set, if it should move and one is available.

        Call this repeatedly, because Ray may need time to provide new GPUs.

        Args:
            span: The slots of `table` that move together.
            failed_on: The GPUs on which it ran out of restarts. Another cell or server that shares them may have moved
                it since.
            ranks: The ranks that the failure points to. If given, the first move may replace only the suspect nodes.
        """
        owner, ledger = owner_of(named), self.ledger
        with self._lock:
            slots = table.slots
            place = gpu_set_of(slots[span.start : span.stop])
            is_there = gpu_set_of(failed_on) <= place
            must_leave = not ledger.excluded_gpus.isdisjoint(place)
            may_leave = is_there and not ledger.may_work_now(owner, gpu_set_of(failed_on))
            if not (all(slots[index].node for index in span) and (may_leave or must_leave)):
                return
            ledger.now = time.time()
            movers = self._movers.setdefault((table, span), set())
            movers.add(owner)
            tried = [gpus for mover in movers for gpus in ledger.left_lately(mover) if gpus != gpu_set_of(failed_on)]
            may_request = len(tried) < _OTHER_PLACES
            if not (may_request or must_leave or owner in self._stuck):
                logger.warning(
                    "%s keeps failing on other GPUs too, so the cause is probably software, a setting or an "
                    "outage. It gets no further GPUs.", name_of(owner),
                )  # fmt: skip
                self._stuck.add(owner)
            indices = span if ranks is None else table.suspect_part(span, () if tried else ranks)
            old = [slots[index] for index in indices]
            if must_leave:
                _divide_idle(table, old)
                self._free_unused_spares()

            def may_use(other: GpuSet) -> bool:
                if must_leave:
                    return True
                if may_request and not any(other & gpus for gpus in tried):
                    return True
                return ledger.may_return(owner, gpu_set_of(failed_on), other)

            # Ray replaces all lost GPUs at once, so taking a single GPU for a merely suspect cell can keep whole cells
            # waiting.
            is_its_turn = must_leave or not any(slot.address and not slot.node for slot in slots)
            spare = self._next_place(owner, table, old, may_use, may_request and is_its_turn)
            if spare is not None:
                _swap(table, indices, spare)
                logger.warning("%s leaves %s, and tries other GPUs.", name_of(owner), _name(old))
                self.note(named, failed_on if is_there else (), "abandoned")

    def replace_lost(self, named: Named, table: SlotTable, span: range) -> None:
        """Move a cell that has lost its node to the best idle GPU set, if Ray finds no new node for the cell.

        Even GPUs on which cells have failed before may be chosen. Call this repeatedly.
        """
        owner = owner_of(named)
        with self._lock:
            slots = table.slots
            lost = [index for index in span if not slots[index].node]
            if not (lost and (table.idle or self._requests)) or is_placed([slots[index] for index in lost]):
                return
            self._free_unused_spares()
            if not table.idle:
                return
            first = slots[lost[0]]
            lost_at = self._lost_at.setdefault((first.group.id, first.bundle, first.address), time.monotonic())
            if time.monotonic() < lost_at + PATIENCE_S:
                return
            self.ledger.now = time.time()
            indices = table.suspect_part(span, [index - span.start for index in lost])
            old = [slots[index] for index in indices]
            _divide_idle(table, old)
            spare = self._next_place(owner, table, old, lambda place: True, may_request=False)
            if spare is not None:
                _swap(table, indices, spare)
                logger.warning("%s has lost its GPUs, and moves to %s.", name_of(owner), _name(spare))

    def _next_place(
        self, owner: Owner, table: SlotTable, like: list[Slot], may_use: Callable[[GpuSet], bool], may_request: bool
    ) -> list[Slot] | None:
        """Return slots to replace those in `like`, or None if there are none yet.

        This prefers an idle GPU set without failures, then new GPUs from Ray, and then the best other idle GPU set.
        """
        ranked = []
        for slots in table.idle:
            if len(slots) == len(like) and is_placed(slots):
                # After a node loss, Ray has given these slots other GPUs.
                place = frozenset() if has_lost_node(slots) else gpu_set_of(slots)
                if self.ledger.is_free(place) and may_use(place):
                    ranked.append((self.ledger.sort_key(place), slots))
        (is_doubtful, failure_rate), best = min(ranked, key=lambda entry: entry[0], default=((True, 0.0), None))
        if (is_doubtful or failure_rate) and may_request:
            self._working.discard(owner)
            for other in self._working & self._requests.keys():  # Its spare is only for its next failure.
                self._withdraw(other)
            request = next((pending for pending in self._requests.values() if pending.instead_of == like), None)
            if request is None or request is not self._requests.get(owner):
                self._withdraw(owner)
                request = request or _Request(table, table.reserve(like), time.monotonic(), like)
                self._requests[owner] = request
            if is_placed(request.slots):
                if self.ledger.excluded_gpus.isdisjoint(gpu_set_of(like)) and table.has_new_node(request.slots):
                    return None  # If a node turns out to be lost, `_free_unused_spares` gives these GPUs back.
                self._requests = {
                    requester: pending for requester, pending in self._requests.items() if pending is not request
                }
                return request.slots
            if time.monotonic() < request.time + PATIENCE_S:
                return None
        if best is not None:
            self._withdraw(owner)
            table.idle.remove(best)
        return best

    def _free_unused_spares(self) -> None:
        """Cancel the reservations of spare GPUs that Ray has filled but nobody uses yet, for a cell that has lost its node.

        Reservations that replace confirmed faulty GPUs on a live node are kept.
        """
        for owner, request in list(self._requests.items()):
            is_suspect = self.ledger.excluded_gpus.isdisjoint(gpu_set_of(request.instead_of))
            if (is_suspect or has_lost_node(request.instead_of)) and is_placed(request.slots):
                self._withdraw(owner)

    def _withdraw(self, owner: Owner) -> None:
        with self._lock:
            request = self._requests.pop(owner, None)
            if request and all(pending is not request for pending in self._requests.values()):
                request.table.release(request.slots)


def _swap(table: SlotTable, indices: Sequence[int], spare: Sequence[Slot]) -> None:
    """Move the ranks at `indices` to the slots `spare`, and keep their old GPUs as an idle set."""
    slots = table.slots
    old = [slots[index] for index in indices]
    table.occupy(indices, spare)
    table.release(old)


def _divide_idle(table: SlotTable, like: Sequence[Slot]) -> None:
    """Split each larger set of idle GPUs into sets as large as `like`, unless those would span more nodes."""
    size = len(like)
    nodes = len({slot.address for slot in like})
    for slots in [slots for slots in table.idle if len(slots) > size and len(slots) % size == 0]:
        parts = [slots[at : at + size] for at in range(0, len(slots), size)]
        if all(len({slot.address for slot in part}) <= nodes for part in parts):
            table.idle.remove(slots)
            table.idle += parts


def _name(slots: Sequence[Slot]) -> str:
    return describe_gpus(slots) or " and ".join(dict.fromkeys(f"node {slot.address}" for slot in slots))
