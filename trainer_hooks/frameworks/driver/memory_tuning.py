"""--tune-memory in the driver: restart once with the faster flags that fit, and without them if memory runs out.

The `memory_tuning` events are the only state between launches. `launcher/memory_flags.py` applies their flags.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from trainer_hooks.cells.supervision.diagnosis import OUT_OF_MEMORY
from trainer_hooks.events.log import Event, EventLog
from trainer_hooks.frameworks.driver.growth import PlannedRestart
from trainer_hooks.frameworks.options.trainer_memory import STAY_ON_GPU, TUNE_MEMORY
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory
from trainer_hooks.samples.zero_advantages import Saving, StepTimes

logger = logging.getLogger(__name__)

#: The launcher imports this module when its process begins.
_LAUNCHED = time.monotonic()
#: The savings are upper estimates, so they must amount to this multiple of a restart's duration.
_REPAID = 2.0


class Change(NamedTuple):
    """The fields of a `memory_tuning` event beside the layout, which `events/log_schema.py` describes."""

    outcome: str
    gpu: str
    flags: list[str]
    cause: str


def decide(
    savings: Mapping[str, Saving], times: StepTimes, rollouts_left: int, restart_s: float
) -> tuple[list[str], str]:
    """Return the flags with which to restart, if any, and the reason. `savings` has those that fit."""
    if not (flags := [flag for flag, saving in savings.items() if saving.seconds > 0]):
        return [], "no faster flag fits the GPUs with the longest possible micro-batch"
    # A step cannot get shorter than its generation, for which an asynchronous script still waits.
    saved_s = rollouts_left * min(sum(savings[flag].seconds for flag in flags), times.step_s - times.generation_s)
    balance = (
        f"the remaining {rollouts_left} rollouts gain up to {saved_s:.0f} s, and a restart takes {restart_s:.0f} s"
    )
    if saved_s <= _REPAID * restart_s:
        return [], balance
    return flags, "; ".join([*(savings[flag].reason for flag in flags), balance])


class MemoryTuning:
    """One launch's tuning, given the run's earlier `events`.

    Attributes:
        layout: The options on which the memory depends. Only the decisions that were made for the same ones count.
        tokens: A rank's part of the longest micro-batch that the run can have.
        flags: Those that this launch adds to the script's options.
        abandoned_on: The types of GPU on which the run keeps the script's options for good.
        change: What the next launch does differently. The run restarts for it at once, from a new checkpoint.
    """

    #: That of this process's launch, if it has --tune-memory and can be tuned.
    current: ClassVar[MemoryTuning | None] = None

    def __init__(self, layout: Mapping[str, Any], tokens: int, events: Iterable[Event]) -> None:
        self.layout, self.tokens = {**layout, "tokens": tokens}, tokens
        self.flags: list[str] = []
        self.abandoned_on: set[str] = set()
        self.change: Change | None = None
        self._gpu, self._has_trained = "", False
        self._rollouts_left = self._rollouts_done = 0
        for event in events:
            self._has_trained |= event.kind == "committed"
            if event.kind == "memory_tuning" and event["layout"] == self.layout:
                self.flags, self._gpu, self._has_trained = event["flags"], event["gpu"], False
                if event["outcome"] == "abandoned":
                    self.abandoned_on.add(self._gpu)

    def begin(self, log: EventLog, rollouts_left: int, ranks: Sequence[GpuMemory]) -> None:
        """Follow the launch. Raise PlannedRestart if its flags were chosen for other GPUs than those of the `ranks`."""
        self._rollouts_left = rollouts_left
        log.listeners.append(self._see)
        if ranks and _gpu_types(ranks) != self._gpu and rollouts_left > 0:
            self.change = Change(
                "outdated", self._gpu, [], f"they were chosen for {self._gpu}, not {_gpu_types(ranks)}"
            )
            raise self.restart()

    def consider(self, savings: Mapping[str, Saving], times: StepTimes, ranks: Sequence[GpuMemory]) -> None:
        """Decide on the launch's one measurement. `savings` has the flags that fit."""
        if self.flags or _gpu_types(ranks) in self.abandoned_on:
            return
        # This is all that the launch has spent beside its steps: its start, the compilation of kernels, and a save.
        restart_s = max(0.0, time.monotonic() - _LAUNCHED - self._rollouts_done * times.step_s)
        flags, reason = decide(savings, times, self._rollouts_left - self._rollouts_done, restart_s)
        if flags:
            self.change = Change("tuned", _gpu_types(ranks), flags, reason)
        else:
            logger.warning("%s keeps the script's options: %s.", TUNE_MEMORY, reason)

    def restart(self) -> PlannedRestart:
        """Return the exception that restarts the run for `change`."""
        assert self.change is not None
        action = f"adds {' '.join(self.change.flags)}" if self.change.flags else f"drops {' '.join(self.flags)}"
        return PlannedRestart(f"{TUNE_MEMORY} {action}: {self.change.cause}")

    def note_failure(self, text: str, *, of_server: bool = False, of_trainer: bool = False) -> None:
        """Give up the flags if they may have caused a failure that has this text, in which processes may be lost."""
        if not self.flags or self.change:
            return
        if OUT_OF_MEMORY.search(text):
            self.change = Change("abandoned", self._gpu, [], "the run has run out of memory")
        elif (
            of_server and STAY_ON_GPU in self.flags
        ):  # A server that runs out of memory exits without naming the cause.
            self.change = Change("abandoned", self._gpu, [], "a server has died beside the resident trainer")
        elif of_trainer and not self._has_trained:
            self.change = Change("abandoned", self._gpu, [], "the run has failed before its first step with them")

    def record(self, log: EventLog) -> None:
        if self.change:
            log.append("memory_tuning", layout=self.layout, **self.change._asdict())

    def _see(self, event: Event) -> None:
        self._has_trained |= event.kind == "committed"
        self._rollouts_done += event.kind == "accepted"
        if text := " ".join(str(event[name]) for name in ("cause", "detail", "votes") if event.get(name)):
            self.note_failure(text, of_server=event.kind == "cell_dead" and event["side"] == "rollout")


def _gpu_types(ranks: Sequence[GpuMemory]) -> str:
    return " and ".join(sorted({rank.gpu for rank in ranks}))
