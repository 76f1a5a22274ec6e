"""Time the parts of a training step for the `phase` event, from which the dashboard shows where the time goes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

#: The entry of a rank's metrics that holds its `phase` events, because only the driver writes the log.
PHASES = "phases"
#: The frameworks' own timers: of a whole step, of its training, of the reference model's pass, of the policy's two passes,
#: and of offloading.
TRAINER_TIMES = tuple(
    f"perf/{name}_time" for name in ("step", "train", "ref_log_probs", "log_probs", "actor_train", "sleep", "wake_up")
)

type PhaseFields = dict[str, object]


@contextlib.contextmanager
def timed(phase: str, log: Callable[[PhaseFields], object]) -> Iterator[None]:
    """Pass the fields of a `phase` event to `log` when the block has ended without an error."""
    began = time.monotonic()
    yield
    log({"phase": phase, "seconds": time.monotonic() - began, "at": time.time()})
