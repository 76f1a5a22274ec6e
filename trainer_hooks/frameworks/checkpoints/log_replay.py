"""Replay the event log of a slime or Miles run, to learn what it has trained and where it has saved."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from trainer_hooks.cells.quorum import Position
from trainer_hooks.events.ledger import Ledger
from trainer_hooks.events.log import Event, iter_events
from trainer_hooks.frameworks.checkpoints.directories import path_of


class LogReplay:
    """What the earlier drivers of a run have achieved, according to its event log. It reads no checkpoint.

    Attributes:
        first: The run's first event, or None for a new run.
        steps: The last committed step index, by role and rollout. Steps that were rolled back are left out.
        accepted: The rollouts whose samples were accepted for training, and were not rolled back.
        version: The highest weight version that was sent to an engine.
        has_checkpoint: Whether the run could ever have resumed, because all roles of a rollout had saved it.
        drivers: The identity of each driver. Up to release 24cfd57, it is "".
        ledger: The failures of each set of GPUs.
        excluded_gpus: The GPUs that the run must not use, as (Ray's node ID, GPU index).
        known_saves: The rollout and the driver of each save that was begun, and of each rollout that was rolled back.
        save_directories: By role, the --save of each launch. Releases up to 1898d3d did not log it.
        exports: The rollout, the --save and the --save-hf of each of the script's saves of the actor that began. Releases up
            to 0.6.0 did not log them.
        interrupted_save: The rollout of the last such save, if the log does not show its end.
        completed: By role, the rollout and the directory of each logged checkpoint that was not rolled back or deleted.
        trained_by: The identity of the driver that has trained each rollout.
        trained_with: The `options_digest` of each launch that has committed a step. Releases up to 50edc53b have None.
        origins: By role, the rollout and the identity of the checkpoint that the run began with.
    """

    def __init__(
        self, events: Iterable[Event], excluded_gpus: Iterable[tuple[str, int]] = (), ledger: Ledger | None = None
    ) -> None:
        self.first: Event | None = None
        self.steps: dict[str, dict[int, int]] = defaultdict(dict)
        self.accepted: set[int] = set()
        self.version = 0
        self.has_checkpoint = False
        self.drivers: set[str] = set()
        self.ledger = ledger or Ledger()
        self.excluded_gpus = self.ledger.excluded_gpus
        self.excluded_gpus.update(excluded_gpus)
        self.known_saves: set[tuple[int, str]] = set()
        self.save_directories: dict[str, list[str]] = defaultdict(list)
        self.exports: list[tuple[int, str, str]] = []
        self.interrupted_save: int | None = None
        self.completed: dict[str, list[tuple[int, str]]] = defaultdict(list)
        self.trained_by: dict[int, str] = {}
        self.trained_with: set[str | None] = set()
        self.origins: dict[str, tuple[int | None, str | None]] = {}
        self._uncommitted: Counter[int] = Counter()  # Samples of the last rollout, once for each role.
        self._unsaved_roles: dict[int, set[str]] = defaultdict(set)  # By rollout.
        self._position_directories: dict[str, str | None] = {}  # By driver.
        self._load_options: dict[tuple[str, str], Mapping[str, Any] | None] = {}  # By driver and role.
        self._exports_to: dict[str, tuple[str, str]] = defaultdict(lambda: ("", ""))  # By role.
        self._driver = ""
        self._options: str | None = None
        for event in events:
            self.ledger.see(event)
            self.first = self.first or event
            self.version = max(self.version, event.get("version", 0))
            if handler := getattr(self, f"_on_{event.kind}", None):
                handler(event)

    def _on_run_started(self, event: Event) -> None:
        self._driver = ""

    def _on_loaded(self, event: Event) -> None:
        role = event["role"]
        self._driver = event["saves_as"]
        self._options = event.get("options")
        self.drivers.add(self._driver)
        self._exports_to[role] = event.get("save", ""), event.get("exports", "")
        self._load_options[self._driver, role] = event.get("load_options")
        self._position_directories[self._driver] = event.get("positions")
        if directory := event.get("save"):
            self.save_directories[role].append(directory)
        if not self.accepted:
            self.origins[role] = event["rollout_id"], event["identity"]

    def _on_accepted(self, event: Event) -> None:
        rollout = event["rollout_id"]
        self.accepted.add(rollout)
        self.drivers.add(self._driver)
        self.trained_by[rollout] = self._driver
        self._unsaved_roles[rollout] = set(event["roles"])
        self._uncommitted = Counter({rollout: len(event["samples"]) * len(event["roles"])})

    def _on_committed(self, event: Event) -> None:
        self.trained_with.add(self._options)
        self.steps[event["role"]][event["rollout_id"]] = event["step_index"]
        self._uncommitted[event["rollout_id"]] -= len(event["samples"]) + len(event.get("skipped", ()))

    def _on_checkpoint_began(self, event: Event) -> None:
        self.known_saves.add((event["rollout_id"], self._driver))
        if event.get("kept") != "until_next":
            self.exports.append((event["rollout_id"], *self._exports_to["actor"]))
            if event.get("role") == "actor":
                self.interrupted_save = event["rollout_id"]

    def _on_run_finished(self, event: Event) -> None:
        if self.accepted:  # A launch that finds its run finished exports without a save.
            self.exports.append((max(self.accepted), *self._exports_to["actor"]))

    def _on_checkpoint(self, event: Event) -> None:
        is_written = event.get("seconds") is not None  # A resume also logs the checkpoint that it has loaded.
        self.has_checkpoint |= not (is_written and any(event["steps"].values()))
        if "actor" in event["steps"]:
            self.interrupted_save = None
        for role, step in event["steps"].items():
            if step:
                del self._uncommitted[step[0]]  # A role may train fewer samples than were accepted.
                self._unsaved_roles[step[0]].discard(role)
                self.has_checkpoint |= not self._unsaved_roles[step[0]]
            if step and is_written and self.save_directories[role]:
                self.completed[role].append((step[0], self.save_directories[role][-1]))

    def _on_checkpoint_deleted(self, event: Event) -> None:
        role = event["role"]
        self.completed[role] = [
            (rollout, path) for rollout, path in self.completed[role] if path_of(path, rollout) != Path(event["path"])
        ]
        if "replaced_by" not in event.fields:
            self.has_checkpoint &= any(self.completed.values())

    def _on_restored(self, event: Event) -> None:
        lost = self.accepted & set(event["lost_rollouts"])
        self.accepted -= lost
        self.known_saves |= {(rollout, self.trained_by[rollout]) for rollout in lost if self.trained_by[rollout]}
        for role, steps in self.steps.items():
            self.steps[role] = {rollout: step for rollout, step in steps.items() if rollout in self.accepted}
        for role, checkpoints in self.completed.items():
            self.completed[role] = [(rollout, path) for rollout, path in checkpoints if rollout in self.accepted]

    @property
    def trained(self) -> set[int]:
        """The rollouts with at least one committed step."""
        return {rollout for steps in self.steps.values() for rollout in steps}

    @property
    def covered(self) -> set[int]:
        """The rollouts whose steps are all in the log. On a full disk, the log may have ended before a checkpoint."""
        return {rollout for rollout in self.trained if self._uncommitted[rollout] <= 0}

    def last_step(self, role: str, before_rollout: int) -> Position | None:
        """Return the role's last committed step before a rollout, if any."""
        return max((step for step in self.steps[role].items() if step[0] < before_rollout), default=None)

    def last_directory(self, role: str, default: str | None) -> str | None:
        """Return the directory of a role's last complete checkpoint, or else its last logged --save, or else `default`."""
        if self.completed[role]:
            _, directory = self.completed[role][-1]
            return directory
        directories = self.save_directories[role]
        return directories[-1] if directories else default

    def position_directory(self, rollout: int) -> str | None:
        """Return the directory in which the dataset position of a rollout was saved, if the log names it."""
        return self._position_directories.get(self.trained_by.get(rollout, ""))

    def load_options_behind(self, role: str, rollout: int) -> Mapping[str, Any] | None:
        """Return the load options of the launch that has trained a rollout, or else those of the run's first launch.

        Returns None if they are unknown, because releases up to 373a6b7 did not log them.
        """
        trained = rollout if rollout in self.accepted else min(self.accepted, default=None)
        return None if trained is None else self._load_options.get((self.trained_by[trained], role))


def earlier_logs(path: Path) -> list[Path]:
    """Return the event logs that a run has set aside when it started over, the oldest first."""
    names = (path.with_name(f"{path.name}.{number}") for number in itertools.count(1))
    return list(itertools.takewhile(Path.exists, names))


def readable_events(paths: Iterable[Path]) -> Iterator[Event]:
    """Yield the events of these logs in order. A missing or damaged one must not stop the run, so it only ends early."""
    for path in paths:
        with contextlib.suppress(OSError, ValueError):
            yield from iter_events(path)
