"""What a run of slime or Miles has trained and saved so far, and where, according to its event log."""

from __future__ import annotations

import contextlib
import functools
import itertools
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from trainer_hooks.cells.quorum import Position
from trainer_hooks.frameworks.checkpoints.directories import (
    finish_times,
    holds_checkpoints,
    is_complete,
    is_same_directory,
    is_torn,
    tracked,
    tracker_of,
)
from trainer_hooks.frameworks.checkpoints.identity import identity_of, loaded_rollout
from trainer_hooks.frameworks.checkpoints.pruning import Begun
from trainer_hooks.frameworks.checkpoints.roles import SHARED_SAVE, options_by_role, overwrite_each_other
from trainer_hooks.frameworks.checkpoints.save_schedule import Kept
from trainer_hooks.frameworks.settings import option
from trainer_hooks.ledger import Ledger
from trainer_hooks.log import Event, iter_events


class History:
    """What the earlier drivers of a run achieved, according to its event log.

    Attributes:
        first: The run's first event, or None for a new run.
        steps: The last committed step index, by role and rollout. Steps that were rolled back are left out.
        accepted: The rollouts whose samples were accepted for training.
        version: The highest weight version that was sent to an engine.
        has_checkpoint: Whether a checkpoint was ever complete.
        drivers: The identity of each driver. Up to 24cfd57, it is "".
        begun: The latest save of each role and rollout, whether it was completed or not.
        ledger: What has happened on each place.
        excluded_gpus: The GPUs that the run must not use, as (Ray's node ID, GPU index).
    """

    def __init__(
        self, events: Iterable[Event], excluded_gpus: Iterable[tuple[str, int]] = (), ledger: Ledger | None = None
    ) -> None:
        self.first: Event | None = None
        self.steps: dict[str, dict[int, int]] = defaultdict(dict)
        self.accepted: set[int] = set()
        self.version = 0
        self.has_checkpoint = False
        self.ledger = ledger or Ledger()
        self.excluded_gpus = self.ledger.proved
        self.excluded_gpus.update(excluded_gpus)
        self._uncommitted: Counter[int] = Counter()  # Samples of the last rollout, once for each role.
        self.drivers: set[str] = set()
        self.begun: dict[tuple[str, int], Begun] = {}
        #: The rollout and the identity of each save that was begun, or that a restore has made void.
        self._known_saves: set[tuple[int, str]] = set()
        #: By role, the --save of each launch. Releases up to 1898d3d have not logged it.
        self._directories: dict[str, list[str]] = defaultdict(list)
        #: By role, the rollout and the directory of each logged checkpoint that is not void.
        self._completed: dict[str, list[tuple[int, str]]] = defaultdict(list)
        #: Where each driver has saved the dataset positions.
        self._positions: dict[str, str | None] = {}
        #: The identity of the driver that has trained each rollout.
        self._trained_by: dict[int, str] = {}
        #: The load options that were given, by driver and role. Releases up to 373a6b7 have not logged them.
        self._load_options: dict[tuple[str, str], Mapping[str, Any] | None] = {}
        #: The --save-retain-interval of each role, if the present driver is of release 1898d3d.
        self._retains: dict[str, int] = {}
        #: The rollout and the identity of the checkpoint that each role began with.
        self._origins: dict[str, tuple[int | None, str | None]] = {}
        self._identity_of = functools.cache(identity_of)
        self._driver = ""
        for event in events:
            self.ledger.see(event)
            self.first = self.first or event
            self.version = max(self.version, event.get("version", 0))
            if see := getattr(self, f"_on_{event.kind}", None):
                see(event)

    def _on_run_started(self, event: Event) -> None:
        self._driver = ""
        self._retains = {}

    def _on_loaded(self, event: Event) -> None:
        role = event["role"]
        self._driver = event["saves_as"]
        self.drivers.add(self._driver)
        self._load_options[self._driver, role] = event.get("load_options")
        self._positions[self._driver] = event.get("positions")
        if directory := event.get("save"):
            self._directories[role].append(directory)
        if retains := event.get("retains"):
            self._retains[role] = retains[0]
        if not self.accepted:
            self._origins[role] = event["rollout_id"], event["identity"]

    def _on_accepted(self, event: Event) -> None:
        rollout = event["rollout_id"]
        self.accepted.add(rollout)
        self.drivers.add(self._driver)
        self._trained_by[rollout] = self._driver
        self._uncommitted = Counter({rollout: len(event["samples"]) * len(event["roles"])})
        # Release 1898d3d has not logged its saves. What stays by its rule or by today's is kept.
        for role, interval in self._retains.items():
            is_kept = 0 in (rollout % interval, (rollout + 1) % interval)
            self.begun[role, rollout] = Begun(self._driver, Kept.ALWAYS if is_kept else Kept.UNTIL_NEXT_OF_SCRIPT)

    def _on_committed(self, event: Event) -> None:
        self.steps[event["role"]][event["rollout_id"]] = event["step_index"]
        self._uncommitted[event["rollout_id"]] -= len(event["samples"]) + len(event.get("skipped", ()))

    def _on_checkpoint_began(self, event: Event) -> None:
        self.begun[event["role"], event["rollout_id"]] = Begun(self._driver, Kept(event["kept"]))
        self._known_saves.add((event["rollout_id"], self._driver))

    def _on_checkpoint(self, event: Event) -> None:
        self.has_checkpoint = True
        is_written = event.get("seconds") is not None  # A resume also logs the checkpoint that it has loaded.
        for role, step in event["steps"].items():
            if not step:
                continue
            del self._uncommitted[step[0]]  # A role may train fewer samples than were accepted.
            if is_written and self._directories[role]:
                self._completed[role].append((step[0], self._directories[role][-1]))

    def _on_restored(self, event: Event) -> None:
        lost = self.accepted & set(event["lost_rollouts"])
        self.accepted -= lost
        self._known_saves |= {(rollout, self._trained_by[rollout]) for rollout in lost if self._trained_by[rollout]}
        for role, steps in self.steps.items():
            self.steps[role] = {rollout: step for rollout, step in steps.items() if rollout in self.accepted}
        for role, completed in self._completed.items():
            self._completed[role] = [(rollout, place) for rollout, place in completed if rollout in self.accepted]

    @property
    def trained(self) -> set[int]:
        """The rollouts with at least one committed step."""
        return {rollout for steps in self.steps.values() for rollout in steps}

    @property
    def _covered(self) -> set[int]:
        """The rollouts whose steps are all in the log. On a full disk, it may have ended before a checkpoint."""
        return {rollout for rollout in self.trained if self._uncommitted[rollout] <= 0}

    def last_step(self, role: str, before_rollout: int) -> Position | None:
        """Return the role's last committed step before a rollout, if any."""
        return max((step for step in self.steps[role].items() if step[0] < before_rollout), default=None)

    def saved(self, directory: str | None) -> set[int]:
        """Return the rollouts of the complete checkpoints that this run has written to `directory`."""
        if self.first is None or directory is None:
            return set()
        times = finish_times(directory)
        latest = tracked(directory)
        if latest is None:  # A save may have stopped while it rewrote the tracker.
            rollouts = {rollout for rollout in times if is_complete(directory, rollout)}
        else:
            times[latest] = tracker_of(directory).stat().st_mtime
            rollouts = {rollout for rollout in times if rollout <= latest}
        own = {rollout for rollout in rollouts & self._covered if self._wrote(directory, rollout, times[rollout])}
        if latest is not None and latest not in own and not self._has_begun(directory, latest):
            return set()  # Whoever has saved since may have changed the dataset positions.
        return {rollout for rollout in own if not is_torn(directory, rollout)}

    def _has_begun(self, directory: str, rollout: int) -> bool:
        """Return whether the log knows this checkpoint. It may be void, or another role may not have trained its rollout."""
        return (rollout, self._identity_of(directory, rollout)) in self._known_saves

    def checkpoints(self, role: str, roles: Mapping[str, Namespace]) -> dict[int, str]:
        """Return the directory of each complete checkpoint of a role, by rollout.

        Besides --save, they may be where earlier launches have saved, or in --load if they were moved there. If the latest
        one is out of sight, there are none, because a return to an earlier directory would lose its training.
        """
        others = [place for other in roles if other != role for place in self._places(other, roles[other])]
        found: dict[int, str] = {}
        for directory in self._places(role, roles[role]):
            if is_same_directory(directory, option(roles[role], "save")):
                found |= dict.fromkeys(self.saved(directory), directory)
            elif not any(is_same_directory(directory, place) for place in others):  # An identity names no role.
                found |= {one: directory for one in self.saved(directory) if self._identity_of(directory, one)}
        for rollout, directory in self._completed[role][-1:]:
            if max(found, default=-1) < rollout and not self.saved(directory):
                return {}
        return found

    def _places(self, role: str, args: Namespace) -> list[str]:
        """Return the directories that may hold a role's checkpoints, with the preferred one last."""
        places = [*self._directories[role], option(args, "load"), option(args, "save")]
        return list(dict.fromkeys(filter(None, reversed(places))))[::-1]

    def last_directory(self, role: str, args: Namespace) -> str | None:
        """Return where a role has last completed a checkpoint, or else where it was to save one. The default is --save."""
        places = [option(args, "save"), *self._directories[role], *(place for _, place in self._completed[role])]
        last: str | None = places[-1]
        return last

    def directory_to_continue(self, args: Namespace) -> str | None:
        """Return the directory that a refusal offers as the actor's --load, if one has checkpoints."""
        places = self.last_directory("actor", args), option(args, "save")
        return next(filter(holds_checkpoints, places), None)

    def position_directory(self, rollout: int) -> str | None:
        """Return where the driver that has trained a rollout has saved its dataset position, if the log says so."""
        return self._positions.get(self._trained_by.get(rollout, ""))

    def _wrote(self, directory: str, rollout: int, finished: float) -> bool:
        """Return whether a checkpoint comes from the driver that has trained its rollout. `finished` is its file time."""
        identity = self._identity_of(directory, rollout)
        if identity is not None and identity != self._trained_by.get(rollout, ""):
            return False
        if identity:
            return True
        return self.first is not None and finished >= self.first.time  # Without an identity, only the time can tell.

    def started_from(self, args: Namespace) -> set[int]:
        """Return the rollouts of the training checkpoints in --load that this run continues."""
        loaded = loaded_rollout(args)
        if loaded is None:
            return set()
        in_place = self.saves_in_place(args)  # The run has then moved the tracker.
        if self.accepted:
            origin = min(self.accepted) - 1
        elif in_place and self._has_begun(args.load, loaded):  # All of its training is void.
            origin = max((rollout for rollout, _ in self._origins.values() if rollout is not None), default=-1)
        else:
            return {loaded}
        is_there = origin in (finish_times(args.load) if in_place else [loaded])
        return {origin} if is_there and self._began_with(args.load, origin) else set()

    def saves_in_place(self, args: Namespace, load: str | None = None) -> bool:
        """Return whether `load`, by default the role's --load, is or was a --save that holds a checkpoint of this run.

        One that the run cannot resume from counts too, if latest_checkpointed_iteration.txt still names it.
        """
        directory = load or args.load
        places = option(args, "save"), *itertools.chain(*self._directories.values())
        if not any(is_same_directory(directory, place) for place in places):
            return False
        latest = tracked(directory)
        return bool(self.saved(directory)) or (latest is not None and self._has_begun(directory, latest))

    def _began_with(self, directory: str, rollout: int) -> bool:
        """Return whether a role began with this checkpoint, as far as the log and the checkpoint can tell."""
        identity = self._identity_of(directory, rollout)
        if identity is None or not self._origins:
            return True
        return any(origin in ((rollout, identity), (rollout, None)) for origin in self._origins.values())

    def _foreign_latest(self, directory: str | None) -> int | None:
        """Return the rollout of the latest checkpoint in `directory`, if its identity shows that another run wrote it."""
        latest = tracked(directory)
        if directory is None or latest is None or self._identity_of(directory, latest) in (None, *self.drivers):
            return None
        return latest

    def resume_point(self, args: Namespace) -> int | None:
        """Return the latest rollout after which every role can be restored, or None if there is none."""
        return max(self.resume_points(args), default=None)

    def resume_points(self, args: Namespace) -> set[int]:
        """Return the rollouts after which every role can be restored.

        The roles save one after the other, so a failure can leave one of them ahead. An actor needs no checkpoint while
        only the critic trains.
        """
        roles = options_by_role(args)
        saved = {role: set(self.checkpoints(role, roles)) for role in roles}
        if overwrite_each_other(roles) and saved["actor"]:
            return set()
        found = {role: saved[role] | self.started_from(own) for role, own in roles.items()}
        loaded = loaded_rollout(roles["actor"])
        has_initial_actor = loaded is None or saved["actor"] or self._began_with(roles["actor"].load, loaded)
        if "critic" in found and has_initial_actor:
            found["actor"] |= {rollout for rollout in found["critic"] if rollout < args.num_critic_only_steps}
        return set.intersection(*found.values())

    def load_options_behind(self, role: str, rollout: int) -> Mapping[str, Any] | None:
        """Return the load options of the launch that has trained a rollout, or else the run's first. None is unknown."""
        trained = rollout if rollout in self.accepted else min(self.accepted, default=None)
        return None if trained is None else self._load_options.get((self._trained_by[trained], role))

    def has_saved_to(self, directory: str | None) -> bool:
        """Return whether a checkpoint was finished there since the run began, even if the log lacks its steps."""
        if self.first is None or directory is None:
            return False
        return any(time >= self.first.time for time in finish_times(directory).values())

    def expects_checkpoint(self, args: Namespace) -> bool:
        """Return whether a checkpoint was complete, or one was due and the directory that the run created is gone."""
        directory = self.last_directory("actor", args)
        interval = option(args, "save_interval")
        if self.has_checkpoint or not (directory and interval):
            return self.has_checkpoint
        return any((rollout + 1) % interval == 0 for rollout in self.trained) and not Path(directory).is_dir()

    def explain_loss(self, args: Namespace) -> str:
        """Say what is lost without a checkpoint, and which options prevent that."""
        trained = self.trained
        lost = f"the training of rollouts {min(trained)} to {max(trained)} is lost" if trained else "no step was taken"
        roles = options_by_role(args)
        if overwrite_each_other(roles):
            return f"There is no usable checkpoint, and {lost}. {SHARED_SAVE}"
        places = {role: self.last_directory(role, own) for role, own in roles.items()}
        for directory in filter(None, (*places.values(), *(option(own, "save") for own in roles.values()))):
            if (foreign := self._foreign_latest(directory)) is not None:
                return self._explain_foreign(directory, foreign)
        if "critic" in roles and any(self.checkpoints(role, roles) for role in roles):
            directories = " and ".join(map(str, places.values()))
            return f"The actor and the critic have no checkpoint of the same rollout in {directories}, and {lost}."
        if self.expects_checkpoint(args) and all(tracked(place) is None for place in places.values()):
            return (
                f"The run should have a checkpoint, but --save {places['actor']} shows none. Check that storage and try "
                "again. If the checkpoints were moved, name their new directory in --save."
            )
        latest = tracked(option(args, "save"))
        if latest is not None and latest > max(self._covered, default=-1) and self.has_saved_to(args.save):
            return (
                f"--save {args.save} has no checkpoint of this run that its event log covers, because the log ends "
                f"before rollout {latest}."
            )
        if option(args, "save") and option(args, "save_interval"):
            remedy = "Set --recovery-save-interval N to save earlier"
            return f"--save {args.save} has no checkpoint of this run yet, and {lost}. {remedy}."
        return (
            f"There is no checkpoint, and {lost}. Set --save DIRECTORY and --save-interval N to resume automatically."
        )

    def _explain_foreign(self, directory: str, latest: int) -> str:
        """Say that another run has saved the `latest` checkpoint in `directory`, and what is left of this run."""
        times = finish_times(directory)
        complete = (rollout for rollout in times.keys() & self._covered if is_complete(directory, rollout))
        left = [rollout for rollout in complete if self._wrote(directory, rollout, times[rollout])]
        own = f"This run's last one there is of rollout {max(left)}" if left else "None of this run's is left there"
        return (
            f"The latest checkpoint in --save {directory}, of rollout {latest}, belongs to another run, with cells or "
            f"without. {own}."
        )


def ledger_of_earlier_logs(path: Path) -> Ledger:
    """Return the ledger that a run had when it last started over and set its event log aside."""
    ledger = Ledger()
    for number in itertools.count(1):
        earlier = path.with_name(f"{path.name}.{number}")
        if not earlier.exists():
            break
        with contextlib.suppress(OSError, ValueError):  # A damaged log of the past must not stop this run.
            for event in iter_events(earlier):
                ledger.see(event)
    return ledger
