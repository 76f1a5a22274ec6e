"""Audit rules for when a trainer cell may leave or join a quorum."""

from __future__ import annotations

from collections import Counter

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.cells.quorum import Attempt
from trainer_hooks.events.ledger import Owner, name_of, owner_of
from trainer_hooks.events.log import Event


class MembershipRules(Rules):
    """Checks that cells leave and join each role's quorum only when allowed. A member is a cell and its incarnation."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._quorums: dict[str, tuple[int, set[tuple[Owner, int]]]] = {}
        self._restored: set[str] = set()
        self._dead: set[tuple[Owner, int]] = set()
        self._gone: set[tuple[Owner, int]] = set()  # These incarnations are dead or suspended.
        self._healed: set[tuple[Owner, int]] = set()

    def on_run_started(self, event: Event) -> None:
        """Forget the earlier driver's processes, because incarnation numbers may repeat. Quorum ids must keep increasing."""
        for processes in (self._dead, self._gone, self._healed):
            processes.clear()
        self._quorums = {role: (quorum_id, set()) for role, (quorum_id, _) in self._quorums.items()}

    def on_quorum(self, event: Event) -> Problems:
        role, quorum_id = event["role"], event["quorum_id"]
        members = {((role, cell), incarnation) for cell, incarnation in event["members"]}
        before_id, before = self._quorums.get(role, (0, set()))
        if quorum_id <= before_id:
            yield f"quorum_id of {role} goes from {before_id} to {quorum_id}"
        if members == before and role not in self._restored:
            yield f"quorum {quorum_id} of {role} has the members of quorum {before_id}"
        for processes, problem in (
            (before - members - self._gone, "left the quorum without a death or suspension"),
            (members & self._gone, "is in the quorum after its death"),
            (members - before - self._healed, "joined the quorum without a heal"),
        ):
            for (_, cell), incarnation in sorted(processes):
                yield f"{name_of((role, cell))} ({incarnation}) {problem}"
        if left := before - members:
            self.counts["shrinks"] += len(left)
        self.on_committed(event)
        self._restored.discard(role)
        self._quorums[role] = quorum_id, members

    def on_committed(self, event: Event) -> None:
        if event.get("inexact"):
            self.counts["inexact"] += 1

    def on_attempt(self, event: Event) -> Problems:
        quorum_id, members = self._quorums.get(event["role"], (0, set()))
        cells, expected = list(event["cells"]), sorted(cell for (_, cell), _ in members)
        if self.run.get("votes", True) and (event["quorum_id"], cells) != (quorum_id, expected):
            yield f"{Attempt.from_dict(event.fields)} is opened to cells {cells}; quorum {quorum_id} is {expected}"

    def on_cell_dead(self, event: Event) -> Problems:
        process = owner_of(event.fields), event["incarnation"]
        if process in self._dead:
            yield f"{name_of(owner_of(event.fields))} ({event['incarnation']}) dies a second time"
        self._dead.add(process)
        self._gone.add(process)

    def on_cell_suspended(self, event: Event) -> None:
        self._gone.add((owner_of(event.fields), event["incarnation"]))

    def on_heal(self, event: Event) -> Problems:
        process = owner_of(event.fields), event["incarnation"]
        if process in self._healed:
            yield f"cell {event['cell']} ({event['incarnation']}) is healed a second time"
        self._healed.add(process)
        if event["source"] is not None:
            self.counts["heals"] += 1

    def on_restored(self, event: Event) -> None:
        self._restored.update(event["steps"])
