"""Delete old checkpoints for --save-retain-interval, but only once every role has completed a later one.

Megatron would let each role delete its previous checkpoint as soon as it has saved, and the roles save one after the other.
"""

from __future__ import annotations

import logging
import shutil
from collections import defaultdict
from collections.abc import Collection, Iterable
from concurrent.futures import Future, wait
from pathlib import Path

from megatron_rollout.threads import in_daemon_thread
from trainer_hooks.frameworks.checkpoints.directories import is_complete, mark_incomplete, path_of
from trainer_hooks.frameworks.checkpoints.identity import identity_of

logger = logging.getLogger(__name__)

#: How long the end of a run waits for deletions.
_DELETE_S = 600.0


def is_retained(rollout: int, retain_interval: int, save_interval: int) -> bool:
    """Return whether a checkpoint is kept for good.

    Megatron keeps the multiples of `retain_interval`. If that exceeds `save_interval`, the rollouts before them stay too,
    because the frameworks evaluate after those.
    """
    return rollout % retain_interval == 0 or (retain_interval > save_interval and (rollout + 1) % retain_interval == 0)


class Pruner:
    """Knows which checkpoints of a run's roles are complete, and which may go.

    Args:
        temporary: The rollouts that earlier drivers have trained with a --save-retain-interval that does not keep them.
        identities: Those of the earlier drivers. Another run's checkpoint is never deleted.
    """

    def __init__(self, temporary: Iterable[int] = (), identities: Iterable[str] = ()) -> None:
        self._identities = set(identities)
        self._earlier = set(temporary)
        self._directories: dict[str, str] = {}
        self._temporary: dict[str, set[int]] = {}
        self._complete: dict[int, set[str]] = defaultdict(set)
        self._deletions: list[Future[None]] = []

    def note_save(self, role: str, directory: str, rollout: int, identity: str, *, is_temporary: bool) -> None:
        """Record that a role with --save-retain-interval begins a save."""
        self._identities.add(identity)
        self._directories[role] = directory
        temporary = self._temporary.setdefault(role, set(self._earlier))
        if is_temporary:
            temporary.add(rollout)
        else:
            temporary.discard(rollout)

    def note_complete(self, role: str, rollout: int, needed: Collection[str]) -> None:
        """Record a checkpoint that a restart could load. If all `needed` roles have it, delete the older ones."""
        self._complete[rollout].add(role)
        if not self._complete[rollout].issuperset(needed):
            return
        paths = []
        for owner, directory in self._directories.items():
            older = {one for one in self._temporary[owner] if one < rollout}
            self._temporary[owner] -= older
            paths += [path_of(directory, one) for one in sorted(older) if self._release(directory, one)]
        if paths:  # Deleting terabytes takes minutes.
            self._deletions = [
                *(one for one in self._deletions if not one.done()),
                in_daemon_thread(lambda: _delete(paths)),
            ]

    def _release(self, directory: str, rollout: int) -> bool:
        """Return whether a checkpoint may be deleted. It then stops counting as complete, before any other file goes."""
        path = path_of(directory, rollout)
        try:
            if not path.is_dir() or path.is_symlink() or not self._is_ours(directory, rollout):
                return False
            mark_incomplete(directory, rollout)
        except OSError as error:
            logger.warning("The old checkpoint %s was not deleted: %s", path, error)
            return False
        return True

    def _is_ours(self, directory: str, rollout: int) -> bool:
        """An unfinished save may have no identity yet. A complete one whose identity cannot be read may be anyone's."""
        identity = identity_of(directory, rollout)
        return not is_complete(directory, rollout) if identity is None else identity in self._identities

    def finish(self) -> None:
        """Wait for the deletions that are under way."""
        if self._deletions:
            wait(self._deletions, _DELETE_S)


def _delete(paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            shutil.rmtree(path)
        except OSError as error:
            logger.warning("The old checkpoint %s was not deleted: %s", path, error)
