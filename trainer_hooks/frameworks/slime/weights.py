"""A stand-in for the lock actor of slime's weight updater, so that the cells do not wait for each other."""

from __future__ import annotations

from types import SimpleNamespace

import ray
import torch.distributed as dist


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
