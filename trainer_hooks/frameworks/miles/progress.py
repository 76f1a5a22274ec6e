"""Tell the driver that a role's ranks are making progress, through Ray's key-value store.

A busy rank answers no call unless it is a threaded actor, and NCCL can deadlock if it is set up outside the main thread.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Callable

import ray

from megatron_rollout.patches import require
from megatron_rollout.runtime.threads import in_daemon_thread

_REPORT_S = 1.0
_REASON = "Only this store connects a busy actor with the driver without a further process or port."
_put = require("ray.experimental.internal_kv", "_internal_kv_put", reason=_REASON)
_get = require("ray.experimental.internal_kv", "_internal_kv_get", reason=_REASON)


def _key(role: str) -> str:
    return f"megatron-rollout/progress/{ray.get_runtime_context().get_job_id()}/{role}"


def report_progress(role: str, read_counter: Callable[[], int]) -> None:
    """In a rank, start a thread that changes the role's `progress_mark` whenever the counter has changed."""
    key = _key(role)

    def report() -> None:
        reported = None
        while True:
            if (counter := read_counter()) != reported:
                with contextlib.suppress(ray.exceptions.RayError):  # The next round tries again.
                    _put(key, uuid.uuid4().bytes)
                    reported = counter
            time.sleep(_REPORT_S)

    in_daemon_thread(report)


def progress_mark(role: str) -> bytes | None:
    """Return a value that changes whenever any rank of the role makes progress."""
    mark: bytes | None = _get(_key(role))
    return mark
