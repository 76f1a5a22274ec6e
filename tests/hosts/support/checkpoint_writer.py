"""Lets Megatron's checkpoint writer run in a rank that a test has forked."""

import multiprocessing
import pickle
import queue
from pathlib import Path

from megatron.core.dist_checkpointing import strategies


class _FileQueue:
    """Passes the writer's result. Megatron's own queue spawns a process, which imports torch again and outlives the rank."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def put(self, result: object) -> None:
        self._path.write_bytes(pickle.dumps(result))

    def get_nowait(self) -> object:
        if not self._path.exists():
            raise queue.Empty
        result = pickle.loads(self._path.read_bytes())
        self._path.unlink()
        return result


def allow_saves(result_file: Path) -> None:
    """Prepare this process for saves. No other process may use `result_file`."""
    multiprocessing.current_process().daemon = False  # The writer forks.
    if writer := getattr(strategies, "filesystem_async", None):  # megatron-core 0.20 saves with torch's writer.
        writer._results_queue = _FileQueue(result_file)
