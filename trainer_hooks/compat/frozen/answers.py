"""`answers_of`, with which releases up to 5eb94af waited for remote calls. Runs now use `calls.py`."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Mapping
from typing import Any

from megatron_rollout.ray_utils import get
from trainer_hooks.cells.supervision.health import first_line

_FETCH_S = 60.0


def answers_of[K: Hashable](
    calls: Mapping[K, Any],
    deadline: float,
    failed: Callable[[K, str], None],
    *,
    grace_s: float,
    objection: Callable[[Any], str] = lambda answer: "",
    strands_peers: Callable[[Any], bool] = lambda answer: True,
) -> dict[K, Any]:
    """Collect the result or exception of remote calls that depend on each other.

    Args:
        calls: Object references by key.
        deadline: A time on the monotonic clock.
        failed: Called once with (key, cause), at the first failure or at the deadline, to unblock the other calls.
        grace_s: Seconds after such a failure at which unanswered calls get a TimeoutError.
        objection: Returns why a result counts as a failure, or "".
        strands_peers: Returns whether a failed result or exception can leave the other calls blocked. If not, the
            grace period does not start.
    """
    import ray

    answers: dict[K, Any] = {}
    waiting = {reference: key for key, reference in calls.items()}
    until, told, in_grace = deadline, False, False
    while waiting:
        done, _ = ray.wait(list(waiting), num_returns=1, timeout=max(0.0, until - time.monotonic()))
        if done:
            key = waiting.pop(done[0])
            answer: Any
            try:
                (answer,) = get(done, _FETCH_S)
            except Exception as error:  # The caller distinguishes remote errors from deaths.
                answer = error
            answers[key] = answer
            cause = first_line(answer) if isinstance(answer, Exception) else objection(answer)
            stranded = bool(cause) and strands_peers(answer)
        elif in_grace:
            return answers | {key: TimeoutError("it did not answer") for key in waiting.values()}
        else:
            key, cause, stranded = next(iter(waiting.values())), "it had not answered at the deadline", True
        if stranded and not in_grace:
            in_grace, until = True, time.monotonic() + grace_s
        if cause and not told:
            told = True
            failed(key, cause)
    return answers
