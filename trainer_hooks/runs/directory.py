"""Decide which checkpoints belong to a run, for its launches, for --from and for an export.

1. A run saves in `DIR/checkpoints`. If its command names another --save, that path is a link.
2. It resumes from the last checkpoint that its event log has for every role.
3. What it began with counts only until its first checkpoint.
4. A later checkpoint that it has written is moved aside, and any other refuses the launch.

A checkpoint carries the identity of the launch that has written it, and the log says which launch has trained each
rollout. So a checkpoint is recognized wherever it lies. Only `RunDirectory.link` changes a file.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import RunPoint
from trainer_hooks.events.log import Event, LogReader, kind_of
from trainer_hooks.runs import folders
from trainer_hooks.runs.folders import PathLike, completed, is_finished, is_same_directory, numbered, tracked

#: Returns the identity in a checkpoint's folder: "" if the framework alone has written it, and None if it is unreadable.
type Identify = Callable[[Path], str | None]

LOG = "events.jsonl"


class Checkpoint(NamedTuple):
    """The state after a rollout, with the folder of each role."""

    rollout: int
    folders: Mapping[str, Path]


def run_name(folder: Path) -> str | None:
    """Return the identity of a checkpoint of the built-in trainer, whose launches share one."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        return str(json.loads((folder / folders.BUILT_IN_MARK).read_text())["run"])
    return None


def checkpoints_in(run_dir: PathLike, role: str = "actor") -> str:
    """Return where a role saves in a run's directory. The path is absolute, because Ray's actors may start elsewhere."""
    save = os.path.abspath(f"{run_dir}/checkpoints")
    return folders.critic_directory(save) if role == "critic" else save


def _rollout_in(event: Event) -> int:
    """Return the last rollout of the checkpoint that an event names, or -1 if it names none."""
    rollout = folders.rollout_of(Path(event["checkpoint"] or ""))
    return -1 if rollout is None else rollout


class RunDirectory:
    """A run as its event log describes it. The directory need not exist, and None stands for a launch without a log.

    Attributes:
        first: The log's first event, or None for a new run.
        damage: Why the rest of the log cannot be read, or "".
        launch: The identity of the last launch. It is "" for the frameworks' runs of releases up to 24cfd57.
        loaded: The event `loaded` of each launch and role, in their order.
        origins: By role, the rollout and the identity of the checkpoint that the run began with, or two None.
        trained: The launch and the roles that have trained each rollout, without those that were rolled back.
        stepped: The rollout of the last committed step, or None.
        logged: By rollout, the roles whose checkpoint the log has as complete.
        exports: The rollout and the launch of each export that the actor may have written.
        finished: The most rollouts with which a launch has finished the run.
        is_finished: Whether the last launch has finished it.
    """

    def __init__(self, path: PathLike | None, identify: Identify = run_name) -> None:
        self.path, self._identify = Path(path or ""), identify
        self.first: Event | None = None
        self.damage = self.launch = ""
        self.loaded: dict[tuple[str, str], Event] = {}
        self.origins: dict[str, tuple[int | None, str | None]] = {}
        self.trained: dict[int, tuple[str, list[str]]] = {}
        self.stepped: int | None = None
        self.logged: dict[int, set[str]] = defaultdict(set)
        self.exports: list[tuple[int, str]] = []
        self.finished, self.is_finished = 0, False
        self._saves: dict[str, list[Path]] = defaultdict(list)  # By role.
        self._begun: set[tuple[str, int]] = set()
        #: By role and rollout, every launch whose steps of it are all in the log. On a full disk, the log can end early.
        self._covered: dict[tuple[str, int], set[str]] = defaultdict(set)
        self._untrained: Counter[tuple[str, int]] = Counter()  # Samples of the last accepted rollout.
        try:
            for body in (reader := LogReader(self.path / LOG)).read_bodies() if path else ():
                if handle := getattr(self, f"_on_{kind_of(body).decode()}", None):
                    handle(reader.decode(body))
        except (OSError, ValueError) as error:
            self.damage = "" if isinstance(error, FileNotFoundError | NotADirectoryError) else str(error)

    @property
    def is_built_in(self) -> bool:
        return self.first is not None and self.first.get("generates", True)

    def _on_run_started(self, event: Event) -> None:
        self.first, self.is_finished = self.first or event, False
        self.launch = event["run"] if self.is_built_in else ""
        self._untrained.clear()
        if save := event.get("save"):
            self._saves["actor"].append((self.path / save).resolve())

    def _on_loaded(self, event: Event) -> None:
        self.launch, role = event["saves_as"], event["role"]
        self.loaded[self.launch, role] = event
        if save := event.get("save"):
            self._saves[role].append(Path(save))
        if not self.trained:
            self.origins[role] = event["rollout_id"], event["identity"]

    def _on_accepted(self, event: Event) -> None:
        rollout, roles = event["rollout_id"], event["roles"]
        for role, earlier in list(self._untrained):  # A role may train fewer samples than were accepted.
            self._cover(role, earlier)
        self.origins = self.origins or dict.fromkeys(roles, (rollout - 1 if rollout else None, None))
        self.trained[rollout] = self.launch, roles
        self._untrained.update({(role, rollout): len(event["samples"]) for role in roles})

    def _on_committed(self, event: Event) -> None:
        step = event["role"], event["rollout_id"]
        self.stepped = event["rollout_id"]
        self._untrained[step] -= len(event["samples"]) + len(event.get("skipped", ()))
        if self._untrained[step] <= 0:
            self._cover(*step)

    def _cover(self, role: str, rollout: int) -> None:
        del self._untrained[role, rollout]
        if rollout in self.trained:
            self._covered[role, rollout].add(self.trained[rollout][0])

    def _on_checkpoint_began(self, event: Event) -> None:
        self._cover(*(save := (event["role"], event["rollout_id"])))
        self._begun.add(save)
        if event["role"] == "actor" and event["kept"] != "until_next":
            self.exports.append((event["rollout_id"], self.launch))

    def _on_checkpoint(self, event: Event) -> None:
        if (rollout := _rollout_in(event)) >= 0:
            for role in event["steps"]:
                self.logged[rollout].add(role)
                self._cover(role, rollout)

    def _on_checkpoint_deleted(self, event: Event) -> None:
        self.logged.get(_rollout_in(event), set()).discard(event["role"])

    def _on_restored(self, event: Event) -> None:
        last = _rollout_in(event)
        self._begun.clear()
        for rollout in [rollout for rollout in self.logged if rollout > last]:
            del self.logged[rollout]
        for rollout in event["lost_rollouts"]:
            self.trained.pop(rollout, None)

    def _on_run_finished(self, event: Event) -> None:
        self.finished, self.is_finished = max(self.finished, event["rollouts"]), True
        self.exports.append((max(self.trained, default=-1), self.launch))  # A finished run exports without a save.

    def places(self, role: str) -> list[Path]:
        """Return the directories that may hold a role's checkpoints: the run's own, and the --save of each launch."""
        own = Path(checkpoints_in(self.path, role))  # A link changes with the next save.
        return list(dict.fromkeys([own.resolve() if own.is_symlink() else own, *reversed(self._saves[role])]))

    def last_checkpoint(self, places: Mapping[str, Sequence[Path]], *, needs_actor: bool) -> Checkpoint | None:
        """Return the checkpoint from which the run resumes, or None if it has never had one.

        A complete checkpoint counts even if the driver has died before it could log it.

        Args:
            places: By role, where to look.
            needs_actor: Whether the actor has a checkpoint also of a rollout that only the critic has trained.

        Raises:
            ConfigError: That checkpoint is missing, or another run has overwritten it.
        """
        for rollout, (launch, roles) in sorted(self.trained.items(), reverse=True):
            present, missing = {}, []
            for role in (role for role in places if role in roles or (role == "actor" and needs_actor)):
                paths = (place / f"iter_{rollout:07d}" for place in places[role])
                launches = self._covered[role, rollout] & {launch}
                if folder := next((path for path in paths if is_finished(path) and self._is_by(path, launches)), None):
                    present[role] = folder
                else:
                    missing.append(role)
            if present and not missing:
                return Checkpoint(rollout, present)
            if missing and all(self._was_saved(role, rollout, places[role]) for role in missing):
                saves = [*self._saves[missing[0]][-1:], *places[missing[0]][:1], self.path]  # The run may have moved.
                folder = next(filter(Path.is_dir, saves[:-1]), saves[0]) / f"iter_{rollout:07d}"
                problem = "belongs to another run" if is_finished(folder) else "is missing or incomplete"
                remedy = "Restore it, or name the directory that now holds it in --save"
                instead = f"If it is gone for good, begin a new run with --run-dir NEW_DIR --from {self.path}"
                raise ConfigError([f"The run's last checkpoint {folder} {problem}. {remedy}. {instead}."])
        return None

    def _was_saved(self, role: str, rollout: int, places: Sequence[Path]) -> bool:
        """Return whether the log or a tracker file has a checkpoint as complete, or its storage is out of sight."""
        is_unmounted = (role, rollout) in self._begun and not any(map(Path.is_dir, places))
        is_removed = any(tracked(place) == rollout and rollout not in numbered(place) for place in places)
        return role in self.logged.get(rollout, ()) or is_unmounted or is_removed

    def _is_by(self, folder: Path, launches: Collection[str]) -> bool:
        """Return whether one of `launches` has written a checkpoint. Without an identity, the log or its age must tell."""
        if not launches or (identity := self._identify(folder)):
            return bool(launches) and identity in launches
        if identity is not None and "" not in launches:
            return False
        began = self.first.time if self.first else 0.0
        is_logged = self.is_built_in or folders.rollout_of(folder) in self.logged
        return is_logged or any(file.stat().st_mtime >= began for file in folder.iterdir())

    def is_origin(self, role: str, folder: Path) -> bool:
        """Return whether a role began with this checkpoint, as far as the log and the checkpoint can tell."""
        rollout, identity = self.origins.get(role, (None, None))
        is_there = rollout is not None and rollout == folders.rollout_of(folder) and folder.is_dir()
        return is_there and (identity is None or self._identify(folder) in (identity, None))

    def foreign_checkpoints(self, role: str, save: PathLike, last: int, load: PathLike | None) -> Iterator[Path]:
        """Yield the checkpoints in `save` among which a role that goes on after rollout `last` must not save."""
        for rollout, folder in completed(save):
            is_continued = rollout <= last and (is_same_directory(load, save) or self.is_origin(role, folder))
            if not (is_continued or self._is_by(folder, self._covered[role, rollout])):
                yield folder
            if rollout <= last:
                return

    def original(self, save: PathLike) -> Path | None:
        """If this directory is a copy, and `save` is where its original saves, return that original."""
        launches = (event for event in reversed(self.loaded.values()) if is_same_directory(event.get("save"), save))
        if (event := next(launches, None)) is not None:
            home = Path(event.get("directory") or Path(event["save"]).parent)
            with contextlib.suppress(OSError), open(home / LOG, "rb") as theirs, open(self.path / LOG, "rb") as ours:
                if not os.path.sameopenfile(theirs.fileno(), ours.fileno()) and theirs.readline() == ours.readline():
                    return home
        return None

    def checkpoints(self, only: int | None = None) -> Iterator[Checkpoint]:
        """Yield the complete checkpoints that every role has, the newest first. A plain --save has no log."""
        places = {"actor": self.places("actor"), "critic": self.places("critic")}
        if self.first is None or self.damage:
            save = self.path if numbered(self.path) else places["actor"][0]
            places = {"actor": [save], "critic": [Path(folders.critic_directory(save))]}
        by_role = {role: [numbered(place) for place in paths] for role, paths in places.items()}
        if not any(any(completed(place)) for place in places["critic"]):
            del by_role["critic"]
        for rollout in sorted(set().union(*by_role["actor"]), reverse=True) if only is None else [only]:
            found = {
                role: folder
                for role, listings in by_role.items()
                for listing in reversed(listings)
                if (folder := listing.get(rollout)) and is_finished(folder) and self._counts(rollout, folder)
            }
            if found.keys() == by_role.keys():
                yield Checkpoint(rollout, found)

    def _counts(self, rollout: int, folder: Path) -> bool:
        if self.first is None or self.damage:  # What lies beyond the tracker file may be of an abandoned history.
            return (latest := tracked(folder.parent)) is None or rollout <= latest
        launch, _ = self.trained.get(rollout, (self.launch, None))  # The last launch may have outlived its log.
        return self._is_by(folder, {launch})

    @staticmethod
    def link(run_dir: PathLike, role: str, save: PathLike) -> None:
        """Make the role's folder in a run's directory lead to `save`, unless it is a real folder. Raises OSError."""
        link, home, target = Path(checkpoints_in(run_dir, role)), Path(run_dir).resolve(), Path(save).resolve()
        is_free = link.is_symlink() or not link.exists()
        if is_free and link.resolve() != target and not home.is_relative_to(target):
            link.unlink(missing_ok=True)
            link.symlink_to(target.relative_to(home) if target.is_relative_to(home) else target)


def resolve(point: RunPoint, identify: Identify = run_name) -> Checkpoint:
    """Return the checkpoint that `RUN[:N]` names. RUN is a run's directory, a --save, or the folder of one checkpoint.

    Raises:
        ConfigError: RUN has no such checkpoint. The message lists those that it has.
    """
    path, rollout = Path(point.directory), point.rollout
    if (named := folders.rollout_of(path)) is not None and rollout in (None, named):
        path, rollout = path.parent, named
    run = RunDirectory(path, identify)
    if checkpoint := next(run.checkpoints(rollout), None):
        return checkpoint
    if latest := [str(checkpoint.rollout) for checkpoint, _ in zip(run.checkpoints(), range(11), strict=False)]:
        listed = ", ".join(reversed(latest if len(latest) <= 10 else [*latest[:10], "..."]))
        raise ConfigError([f"{point}: the run's complete checkpoints are those of the rollouts {listed}. Choose one."])
    if any(completed(own := checkpoints_in(path))) and run.first is not None:
        raise ConfigError([f"The checkpoints in {own} are not those of the log beside them. Name that folder."])
    problem = "has no complete checkpoint" if path.is_dir() else "is no directory"
    raise ConfigError([f"{path} {problem}. Name a run's directory or a --save, and :N for the rollout."])
