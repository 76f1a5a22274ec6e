"""Wait for ranks that write files, for as long as the files keep growing."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from trainer_hooks.cells.supervision.calls import finished_calls, outcome

if TYPE_CHECKING:
    from ray import ObjectRef

#: Seconds between two looks at the files.
_POLL_S = 10.0


def await_writes(calls: Iterable[ObjectRef], directories: Sequence[str], limit_s: Callable[[], float]) -> bool:
    """Wait until all `calls` have returned or one has failed.

    Returns:
        False if the size of `directories` has not changed for `limit_s()` seconds before that.
    """
    pending = list(calls)
    size = 0
    changed_at = time.monotonic()
    while pending:
        done = finished_calls(pending, min(_POLL_S, limit_s() / 4))
        if any(isinstance(outcome(call), Exception) for call in done):
            break
        pending = [call for call in pending if call not in done]
        if done:
            continue
        if (new_size := _size(directories)) != size:
            size = new_size
            changed_at = time.monotonic()
        elif time.monotonic() - changed_at > limit_s():
            return False
    return True


def _size(directories: Sequence[str]) -> int:
    total = 0
    for directory in directories:
        for parent, _, names in os.walk(directory):
            for name in names:
                with contextlib.suppress(OSError):  # A writer may have renamed the file.
                    total += os.stat(os.path.join(parent, name)).st_size
    return total
