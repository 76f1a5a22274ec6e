"""Audit rules that every trained sample comes from weights that the run allows."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.audit.sample_table import SampleLists, SampleTable, slot_of
from trainer_hooks.log import Event

logger = logging.getLogger(__name__)


def is_allowed(version: str, oldest: int, newest: int | None) -> bool:
    """Judge a server's name for its weights. Without `newest`, samples may also come from servers of others."""
    if not version.isdecimal():
        return newest is None
    return oldest <= int(version) and (newest is None or int(version) <= newest)


def find_stale(versions: Sequence[set[str]], oldest: int, newest: int | None) -> tuple[list[int], dict[str, object]]:
    """Judge each sample's versions. Return the rows that the caller must mask, and the fields of `weight_versions`."""
    rows = []
    trained: Counter[str] = Counter()
    masked: Counter[str] = Counter()
    for row, own in enumerate(versions):
        if stale := {version for version in own if not is_allowed(version, oldest, newest)}:
            rows.append(row)
            masked.update(stale)
        else:
            trained.update(own)
    if masked:
        logger.error("These weight versions are stale, so their samples are not trained: %s", dict(masked))
    return rows, {"oldest": oldest, "newest": newest, "trained": dict(trained), "masked": dict(masked)}


class StalenessRules(Rules):
    """A driver that checks weight versions does so for every rollout, before it accepts the samples."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._checked: set[int] = set()
        self._served: set[int] = set()

    def on_run_started(self, event: Event) -> None:
        self._checked.clear()
        self._served.clear()

    def on_refit(self, event: Event) -> None:
        if event["ok"]:
            self._served.add(event["version"])

    def on_weight_versions(self, event: Event) -> Problems:
        self._checked.add(event["rollout_id"])
        oldest = event["oldest"]
        newest = event["newest"]
        allowed = f"{oldest} or later" if newest is None else f"{oldest} to {newest}"
        for version, count in event["trained"].items():
            if not is_allowed(version, oldest, newest):
                yield f"{count} samples of weight version {version} are trained, but the run allows {allowed}"
            elif newest is not None and self._served and int(version) not in self._served:
                yield f"{count} samples of weight version {version} are trained, which no server has received"
        for version, count in event["masked"].items():
            yield f"{count} samples came from weight version {version} instead of {allowed}, and were not trained"

    def on_accepted(self, event: Event) -> Problems:
        if self._checked and event["rollout_id"] not in self._checked:
            yield f"the weight versions of rollout {event['rollout_id']} were not checked"


class AheadRules(Rules):
    """With `--max-rollouts-ahead`, rollouts open in order, lose no prompt, and train no token that is too old."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._lists = SampleLists()
        #: The policy of each weight version, which is the number of the first rollout after its refit.
        self._policies: dict[str, int] = {}
        self._new_versions: list[str] = []
        self._opened: dict[int, range] = {}
        self._group_size: int | None = None
        #: The number of the event that trained each sample, and the rollouts of those that no restore has voided.
        self._trained = SampleTable("I")
        self._standing: dict[int, int] = {}
        #: The rollouts that must be trained and opened next. Neither is known after a restore.
        self._due: int | None = None
        self._next: int | None = None

    def on_restored(self, event: Event) -> None:
        self._due = self._next = None
        self._new_versions.clear()

    def on_refit(self, event: Event) -> None:
        self._new_versions.append(str(event["version"]))

    def on_attempt(self, event: Event) -> None:
        while self._new_versions:
            self._policies[self._new_versions.pop()] = event["rollout_id"]

    def on_weight_versions(self, event: Event) -> Problems:
        record = event.get("ahead")
        if record is None or self._group_size not in (None, record.get("group_size")):
            self._opened.clear()  # The open samples have been given up, or drawn again with other indices.
        if record is None:
            return
        self._group_size = record.get("group_size")
        self.on_attempt(event)
        due = event["rollout_id"]
        if self._due is None:
            self._standing = {seq: rollout for seq, rollout in self._standing.items() if rollout < due}
        elif due != self._due:
            yield f"rollout {due} is trained out of order: rollout {self._due} is due"
        self._due = due + 1
        self._standing[event.seq] = due
        for rollout, samples in record["opened"]:
            yield from self._open(rollout, samples, due, record["limit"])
        if self._next is not None and due >= self._next:
            yield f"rollout {due} was never opened"
        carried = record.get("carried", [])
        if "carried" in record:
            self._opened[due + 1] = self._lists.put(carried)
        accounted = {row[0] for row in record["trained"]}.union(record["abandoned"], carried)
        if lost := set(self._samples_of(due)) - accounted:
            yield f"{len(lost)} samples of rollout {due} are neither trained nor abandoned, such as {min(lost)}"
        oldest = due - record["limit"]
        for version in event["trained"]:
            if (policy := self._policies.get(version, due)) < oldest:
                yield f"weight version {version} is policy {policy}, but rollout {due} allows none before {oldest}"
        for sample, first, last in record["trained"]:
            if not oldest <= first <= last <= due:
                yield f"sample {sample} has policies {first} to {last}, but rollout {due} allows {oldest} to {due}"
            if (earlier := self._standing.get(self._trained[slot_of(sample)])) is not None:
                yield f"sample {sample} is trained twice, in rollouts {earlier} and {due}"
            self._trained[slot_of(sample)] = event.seq

    def _open(self, rollout: int, samples: list[int], policy: int, ahead: int) -> Problems:
        if self._next not in (None, rollout):
            yield f"rollout {rollout} opens out of order: rollout {self._next} is next"
        if rollout > policy + ahead:
            yield f"rollout {rollout} opens early, under policy {policy}"
        skipped = set(self._samples_of(rollout)).difference(samples) if rollout == policy else ()
        # A smaller batch leaves the last ones for later.
        if skipped and (first := min(map(int, skipped))) < max(samples):
            yield f"rollout {rollout} opens again without sample {first}"
        self._opened[rollout] = self._lists.put(samples)
        self._next = rollout + 1

    def _samples_of(self, rollout: int) -> list[int | str]:
        """Return the samples with which a rollout last opened, or [] if that was in another log."""
        return self._lists.get(self._opened[rollout]) if rollout in self._opened else []
