"""Delete old checkpoints, but only once every role has completed a later one.

Megatron would let each role delete its previous checkpoint as soon as it has saved, and the roles save one after the other.
"""

from __future__ import annotations

import logging
import shutil
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import Future, wait
from pathlib import Path
from typing import NamedTuple

from megatron_rollout.threads import in_daemon_thread
from trainer_hooks.frameworks.checkpoints.directories import is_complete, mark_incomplete, path_of, refresh
from trainer_hooks.frameworks.checkpoints.identity import identity_of
from trainer_hooks.frameworks.checkpoints.save_schedule import Kept
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)

#: How long the end of a run waits for deletions.
_DELETE_S = 600.0


class Begun(NamedTuple):
    """The latest save of a rollout that a role has begun. `identity` is that of its driver."""

    identity: str
    kept: Kept


class Pruner:
    """Knows which checkpoints of a run's roles are complete, and which may go.

    It deletes only in the directories where the roles save now, and never what another run has written there.

    Args:
        begun: The saves of the earlier drivers, by role and rollout.
    """

    def __init__(self, begun: Mapping[tuple[str, int], Begun] | None = None) -> None:
        self._begun = dict(begun or {})
        self._directories: dict[str, str] = {}
        self._complete: dict[int, set[str]] = defaultdict(set)
        self._deletions: list[Future[None]] = []

    def note_save(self, role: str, directory: str, rollout: int, save: Begun) -> None:
        """Record that a role begins a save."""
        self._directories[role] = directory
        self._begun[role, rollout] = save

    def note_complete(self, role: str, rollout: int, needed: Collection[str], log: EventLog) -> None:
        """Record a checkpoint that a restart could load. If all `needed` roles have it, delete those that it replaces."""
        self._complete[rollout].add(role)
        if not self._complete[rollout].issuperset(needed):
            return
        replaced = {Kept.UNTIL_NEXT}
        if all(self._begun[one, rollout].kept != Kept.UNTIL_NEXT for one in needed):
            replaced.add(Kept.UNTIL_NEXT_OF_SCRIPT)
        paths = []
        for (owner, older), save in sorted(self._begun.items()):
            if older >= rollout or save.kept not in replaced or owner not in self._directories:
                continue
            del self._begun[owner, older]
            if self._release(self._directories[owner], older, save.identity):
                path = path_of(self._directories[owner], older)
                names = {"checkpoint": path.name, "replaced_by": path_of("", rollout).name}
                log.append("checkpoint_deleted", role=owner, path=str(path), **names)
                paths.append(path)
        if paths:  # Deleting terabytes takes minutes.
            self._deletions = [
                *(one for one in self._deletions if not one.done()),
                in_daemon_thread(lambda: _delete(paths)),
            ]

    def _release(self, directory: str, rollout: int, identity: str) -> bool:
        """Return whether a checkpoint may be deleted. It then stops counting as complete, before any other file goes."""
        path = path_of(directory, rollout)
        refresh(directory, rollout)
        try:
            if not path.is_dir() or path.is_symlink() or not _is_written_by(directory, rollout, identity):
                return False
            mark_incomplete(directory, rollout)
        except OSError as error:
            logger.warning("The old checkpoint %s was not deleted: %s", path, error)
            return False
        return True

    def finish(self) -> None:
        """Wait for the deletions that are under way."""
        if self._deletions:
            wait(self._deletions, _DELETE_S)


def _is_written_by(directory: str, rollout: int, identity: str) -> bool:
    """An unfinished save may have no identity yet. A complete one whose identity cannot be read may be anyone's."""
    found = identity_of(directory, rollout)
    return not is_complete(directory, rollout) if found is None else found == identity


def _delete(paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            shutil.rmtree(path)
        except OSError as error:
            logger.warning("The old checkpoint %s was not deleted: %s", path, error)
