"""Audit rules that every trained sample comes from weights that the run allows."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence

from trainer_hooks.audit.rules import Problems, Rules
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
        self._checks = False
        self._checked: set[int] = set()
        self._served: set[int] = set()

    def on_run_started(self, event: Event) -> None:
        self._checks = False
        self._checked.clear()
        self._served.clear()

    def on_refit(self, event: Event) -> None:
        if event["ok"]:
            self._served.add(event["version"])

    def on_weight_versions(self, event: Event) -> Problems:
        self._checks = True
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
        if self._checks and event["rollout_id"] not in self._checked:
            yield f"the weight versions of rollout {event['rollout_id']} were not checked"
