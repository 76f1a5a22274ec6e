"""Decide when a rank with --offload-train moves its model between GPU and CPU memory. Each move takes seconds."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from trainer_hooks.frameworks.metrics.phases import PhaseFields, timed


@dataclass
class Offloading:
    """Tracks whether the model is on the GPU, and skips moves that are redundant or would be undone at once.

    Attributes:
        defers: Whether a replacement stays on the GPU until its heal instead of offloading first. The heal comes before
            anything else needs the GPUs.
        sleeps_after_heal: Whether the model is offloaded at the end of the running or the next heal.
        timings: The durations of the latest moves that the driver has not fetched. The driver asks only one cell.
    """

    defers: bool = True
    awake: bool = True
    sleeps_after_heal: bool = False
    timings: deque[PhaseFields] = field(default_factory=lambda: deque(maxlen=16))

    def sleep(self, offload: Callable[[], object], *, awaits_heal: bool) -> object:
        """Call `offload` if the model is on the GPU, unless a heal would onload it again."""
        self.sleeps_after_heal = awaits_heal and self.defers
        if self.sleeps_after_heal or not self.awake:
            return None
        self.awake = False
        with timed("offload", self.timings.append):
            return offload()

    def wake_up(self, onload: Callable[[], object]) -> object:
        """Call `onload` if the model is offloaded."""
        if self.awake:
            return None
        self.awake = True
        with timed("offload", self.timings.append):
            return onload()

    @contextlib.contextmanager
    def healing(self, sleep: Callable[[], None]) -> Iterator[None]:
        """Wrap either side of a heal. However it ends, call `sleep` if the model should not stay on the GPU."""
        self.sleeps_after_heal |= not self.awake
        try:
            yield
        finally:
            sleeps = self.sleeps_after_heal
            self.sleeps_after_heal = False
            if sleeps:
                sleep()

    def follow(self, source_sleeps: bool | None) -> None:
        """Make the receiver of a heal offload afterward exactly if the heal's source does, when that is known."""
        if self.defers and source_sleeps is not None:
            self.sleeps_after_heal = source_sleeps
