"""Stand-ins for the actors that slime's weight updater calls, so that each cell updates only its own engines."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import ray
import torch.distributed as dist


class EngineHandles:
    """Stands in for the rollout manager in slime's `update_weights`, and reports only one cell's engines."""

    def __init__(self, found: tuple[object, ...]) -> None:
        self._found = found

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        answer = self._found if name == "get_updatable_engines_and_lock" else None
        return SimpleNamespace(remote=lambda: ray.put(answer))


class CellLock:
    """Serializes the broadcasts of one cell's pipeline stages, with the interface of slime's lock actor.

    It is a key in the cell's own rendezvous store, so it needs no process and cannot outlive a dead holder.
    """

    _KEY = "rollout-engine-lock"
    _FREE = ""

    def __init__(self) -> None:
        self._held_in: dist.Store | None = None
        self.acquire = SimpleNamespace(remote=lambda: ray.put(self.try_lock()))
        self.release = SimpleNamespace(remote=lambda: ray.put(self.unlock()))

    def try_lock(self) -> bool:
        """Take the lock if it is free, and return whether this rank holds it."""
        store = dist.distributed_c10d._get_default_store()
        holder = str(dist.get_rank())
        if store.compare_set(self._KEY, self._FREE, holder).decode() == holder:
            self._held_in = store
        return self._held_in is not None

    def unlock(self) -> bool:
        """Release the lock, and return whether this rank held it."""
        store = self._held_in
        self._held_in = None
        return store is not None and store.delete_key(self._KEY)
