"""Stop all ranks of a cell at the same micro-batch once the step is known to be lost."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from torch.distributed import Store

#: How long a rank waits for the others to hear of the failure. After that, the cell runs on to the vote.
_AGREE_S = 5.0
_POLL_S = 0.01
_NEVER = 0


class EarlyStop:
    """The agreement of one cell's ranks, during one attempt, on the last forward pass to run.

    A rank cannot stop alone, because the others may already be waiting for it in a collective. So each rank publishes how
    many forward passes it had finished when it heard of the failure, and all stop one pass after the furthest. Nothing is
    exchanged unless a failure happens.

    Every rank must run the same sequence of forward and backward passes, which rules out pipeline parallelism.

    Args:
        store: Returns the cell's own store, with a prefix that is unique to this attempt.
        rank: This rank's number within the cell.
        world: The number of ranks in the cell.
        timeout_s: How long a rank that has stopped waits for the others to catch up.
    """

    def __init__(self, store: Callable[[], Store], rank: int, world: int, timeout_s: float) -> None:
        self._store, self._rank, self._world, self._timeout_s = store, rank, world, timeout_s
        self._lock = threading.Lock()
        self._finished = 0
        self._proposed = False
        self._last: int | None = None

    def propose(self) -> None:
        """Report that the step is lost. Any thread may call this, even while the rank is inside a collective."""
        with self._lock:
            if not self._proposed:
                self._store().set(f"finished/{self._rank}", str(self._finished))
                self._proposed = True

    def after_forward(self) -> bool:
        """Count one forward pass, and return True if all ranks stop here."""
        with self._lock:
            self._finished += 1
            if not self._proposed:
                return False
        store = self._store()
        if self._last is None:
            keys = [f"finished/{rank}" for rank in range(self._world)]
            agreed = _poll(lambda: store.check(keys), _AGREE_S)
            last = max(int(store.get(key)) for key in keys) + 1 if agreed else _NEVER
            self._last = int(store.compare_set("last", "", str(last)))  # The first decision binds all ranks.
        if self._finished != self._last:
            return False
        # The driver expects the ranks of a healthy cell to fail together.
        store.add("stopped", 1)
        _poll(lambda: store.add("stopped", 0) == self._world, self._timeout_s)
        return True


def _poll(done: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not done():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
