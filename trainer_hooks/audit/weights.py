"""Audit rules that all cells hold the same weights at each version."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.events.ledger import Owner, name_of, owner_of
from trainer_hooks.events.log import Event


class WeightRules(Rules):
    """Checks that cells and servers report equal checksums per weight version, and that versions never decrease."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        #: Maps (model, version) to the first cell that reported it and its checksum.
        self._checksums: dict[tuple[str, int], tuple[str, str]] = {}
        #: The latest version that each cell reported, or None if the cell has died since.
        self._reported: dict[Owner, int | None] = {}
        self._sent = -1
        self._unproven: dict[Owner, str] = {}

    def on_weights(self, event: Event) -> Problems:
        model, version, checksum = event["model"], event["version"], event["checksum"]
        who = name_of(owner_of(event.fields))
        first, expected = self._checksums.setdefault((model, version), (who, checksum))
        if checksum != expected:
            yield f"{model} version {version}: {who} has checksum {checksum}, {first} has {expected}"
        self._reported["rollout" if event["side"] == "rollout" else model, event["cell"]] = version

    def on_refit(self, event: Event) -> Problems:
        version = event["version"]
        if version < self._sent:
            yield f"a weight update goes back to version {version} after version {self._sent}"
        self._sent = max(self._sent, version)
        if event["ok"] and self.run.get("checksums", True):
            for cell in (("actor", event["trainer_cell"]), ("rollout", event["rollout_cell"])):
                if self._reported.get(cell, -1) not in (version, None):
                    self._unproven[cell] = f"{name_of(cell)} did not report its weights of version {version}"

    def on_cell_dead(self, event: Event) -> None:
        """Stop expecting a checksum from a cell that has died or was suspended."""
        self._reported[owner_of(event.fields)] = None
        self._unproven.pop(owner_of(event.fields), None)

    on_cell_suspended = on_cell_dead

    def on_restored(self, event: Event) -> None:
        version = event["version"]
        self._checksums = {key: value for key, value in self._checksums.items() if key[1] <= version}
        self._reported = {cell: None for cell, reported in self._reported.items() if reported is None}
        self._sent = version

    def end(self, unfinished: bool) -> Iterable[str]:
        return self._unproven.values()
