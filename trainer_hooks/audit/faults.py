"""Audit rules that match injected faults with cell deaths."""

from __future__ import annotations

from collections import Counter

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.events.ledger import name_of, owner_of
from trainer_hooks.events.log import Event


class FaultRules(Rules):
    """Checks that injected faults and cell deaths match. These events are rare, so they are kept and matched at the end."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._events: list[Event] = []

    def on_run_started(self, event: Event) -> None:
        self._events.append(event)

    on_fault_injected = on_fault_observed = on_cell_dead = on_run_started

    def end(self, unfinished: bool) -> Problems:
        """Match each injected fault with its observation and with the death that it caused."""
        faults: dict[str, Event] = {}
        for event in self._events:
            if event.kind == "fault_injected":
                if event["fault"] in faults:
                    yield f"{event}: fault {event['fault']!r} is injected a second time"
                faults[event["fault"]] = event
            elif event.kind == "fault_observed" and event["fault"] not in faults:
                yield f"{event}: fault {event['fault']!r} is observed but was never injected"
        observed = {event["fault"] for event in self._events if event.kind == "fault_observed"}
        unexplained = [event for event in self._events if event.kind == "cell_dead"] if faults else []
        explained = []
        for name, fault in faults.items():
            if name not in observed:
                yield f"fault {name!r} was injected and not observed"
            if not fault["kills"]:
                continue
            target = owner_of(fault.fields)
            death = next((d for d in unexplained if d.seq > fault.seq and owner_of(d.fields) == target), None)
            if death is None:
                yield f"fault {name!r} should have killed {name_of(target)}, which did not die"
            else:
                unexplained.remove(death)
                explained.append(death)
        for death in unexplained:
            colocated_death = next(
                (d for d in explained if d["cell"] == death["cell"] and d["side"] != death["side"]), None
            )
            if self.run.get("colocated") and colocated_death is not None:  # Both cells share their processes.
                explained.remove(colocated_death)
                continue
            who = name_of(owner_of(death.fields))
            yield f"event {death.seq}: {who} died ({death['cause']}) without an injected fault"
