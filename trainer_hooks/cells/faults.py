"""Fault injection. A fault is written `MOMENT:HOW:SIDE:CELL@ROLLOUT`, where MOMENT names an injection point.

A fault at a worker's point is armed when its rollout begins and fires when the worker reaches that point. A fault at
one of the driver's points fires when the driver reaches it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from megatron_rollout.runtime.fault_injection import HOWS
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.events.ledger import noun_of
from trainer_hooks.events.log import Event, EventLog

#: Points before the vote. An exception there discards the step without killing the cell.
_VOTED = ("forward", "backward", "before_reduce", "in_reduce", "after_reduce", "before_vote")
#: The injection points of an optimizer step, in order.
STEP_MOMENTS = (*_VOTED, "before_step", "after_step")
_HEALS = ("heal_source", "heal_destination")
#: The injection points in a trainer cell's ranks.
TRAINER_MOMENTS = (*STEP_MOMENTS, "refit", "checkpoint", *_HEALS)
#: The injection points in a rollout cell's leader.
ROLLOUT_MOMENTS = ("generate", "refit", "refit_stamp", "refit_colocated")
#: The injection points at which the driver makes a trainer or rollout cell fail.
DRIVER_MOMENTS = ("idle", "convert", "split")
#: An exception at these points fails one weight update, heal or checkpoint without killing the cell.
_REPORTED = (*ROLLOUT_MOMENTS[1:], *_HEALS, "checkpoint")
# The timeout in seconds for arming a fault in a process.
_ARMED_S = 10.0
_LINE = re.compile(r"(\w+):(\w+):(trainer|critic|rollout):(\d+)@(-?\d+)")


@dataclass(frozen=True, order=True)
class Fault:
    """One planned fault. `side` is "trainer" (the actor), "critic" or "rollout".

    A fault in a heal names the cell being healed: heal_destination hits its replacement, and heal_source the sender.
    """

    moment: str
    how: str
    side: str
    cell: int
    rollout: int = 0

    @property
    def kills(self) -> bool:
        """Whether the fault kills its cell, instead of failing only one step, weight update, heal or checkpoint."""
        return self.how != "exception" or self.moment not in (*_VOTED, *_REPORTED)

    @property
    def where(self) -> dict[str, Any]:
        """The fields that identify the target cell in the event log."""
        if self.side == "rollout":
            return {"side": "rollout", "cell": self.cell}
        return {"side": "trainer", "cell": self.cell, "role": "critic" if self.side == "critic" else "actor"}

    def __str__(self) -> str:
        return f"{self.moment}:{self.how}:{self.side}:{self.cell}@{self.rollout}"


def parse_fault(text: str) -> Fault:
    """Parse `MOMENT:HOW:SIDE:CELL@ROLLOUT`. Raises ValueError listing what is wrong."""
    match = _LINE.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} must be MOMENT:HOW:SIDE:CELL@ROLLOUT, such as before_vote:SIGKILL:trainer:0@1")
    moment, how, side, cell, rollout = match.groups()
    at_once = (*DRIVER_MOMENTS, "now")
    moments = (*(ROLLOUT_MOMENTS if side == "rollout" else TRAINER_MOMENTS), *at_once)
    problems = []
    if moment not in moments:
        problems.append(f"the injection points of a {noun_of(side)} are {', '.join(moments)}, not {moment}")
    if how not in HOWS:
        problems.append(f"HOW must be one of {', '.join(HOWS)}, not {how}")
    if how == "exception" and moment in at_once:
        problems.append(f"an exception cannot be injected at {moment}; use a signal")
    if problems:
        raise ValueError(f"fault {text!r}: {'; '.join(problems)}")
    return Fault(moment, how, side, int(cell), int(rollout))


class FaultPlan:
    """Injects faults, and logs `fault_observed` when the run's events show that one was detected.

    `actors(side, cell)` returns the actors of a live cell, or [].
    """

    def __init__(self, faults: Sequence[Fault], actors: Callable[[str, int], Sequence[Any]], log: EventLog) -> None:
        done = {event["fault"] for event in log.recovered if event.kind == "fault_injected"} if faults else set()
        self.faults = [fault for fault in faults if str(fault) not in done]  # A resumed run does not repeat them.
        self.rollout = 0
        self._actors = actors
        self._log = log
        self._injected: dict[str, Event] = {}
        self._observed: set[str] = set()
        log.listeners.append(self._observe)

    @property
    def unnoticed(self) -> set[str]:
        """The faults that were injected but have not been detected."""
        return self._injected.keys() - self._observed

    @property
    def is_any_due(self) -> bool:
        """Whether this rollout still has a fault to inject, or an earlier fault still waits for its heal."""
        return bool(self._due())

    def arm(self) -> None:
        """Arm this rollout's faults whose injection points are inside the cells, where they fire later."""
        for fault in self._due():
            if fault.moment not in (*DRIVER_MOMENTS, *_HEALS):
                self.inject(fault)

    def point(self, moment: str) -> None:
        """Fire the faults that are due at the driver's injection point `moment`."""
        for fault in self._due():
            if fault.moment == moment:
                self.inject(fault, "now")

    def healing(self, side: str, cell: Cell, source: Cell) -> None:
        """Arm the planned faults for a heal that is about to copy the training state from `source` to `cell`."""
        for fault in self._due():
            if (fault.side, fault.cell) == (side, cell.index) and fault.moment in _HEALS:
                self.inject(fault, cell=source.index if fault.moment == "heal_source" else cell.index)

    def _due(self) -> list[Fault]:
        """Return this rollout's faults that were not injected yet, and earlier faults that still wait for a heal."""
        return [
            fault
            for fault in self.faults
            if str(fault) not in self._injected
            and (fault.rollout == self.rollout or (fault.moment in _HEALS and fault.rollout < self.rollout))
        ]

    def inject(self, fault: Fault, moment: str | None = None, *, cell: int | None = None) -> None:
        """Arm a fault, optionally at another point or in another cell. Nothing happens if that cell is down."""
        where = fault.where | ({} if cell is None else {"cell": cell})
        actors = self._actors(fault.side, where["cell"])
        if not actors:
            return
        self._injected[str(fault)] = self._log.append(
            "fault_injected", fault=str(fault), **where, how=fault.how, kills=fault.kills, moment=fault.moment
        )
        # One rank fails the whole cell. A rollout cell's injection points are on its leader.
        target = actors[0] if fault.side == "rollout" else actors[-1]
        armed = target.arm_fault.remote(moment or fault.moment, fault.how)
        if moment is None:
            ray.wait([armed], timeout=_ARMED_S)

    def _observe(self, event: Event) -> None:
        """Check whether an event shows that an injected fault was detected."""
        for name in self.unnoticed:
            if _shows(event, self._injected[name]):
                self._observed.add(name)
                self._log.append("fault_observed", fault=name, seconds=event.time - self._injected[name].time)


def _shows(event: Event, injected: Event) -> bool:
    if injected["kills"]:
        where = {name: injected.get(name) for name in ("side", "cell", "role")}
        return event.kind == "cell_dead" and all(event.get(name, value) == value for name, value in where.items())
    kinds = ("decision", "refit", "heal_failed", "checkpoint_failed")
    return event.kind in kinds and "InjectedFault" in str(event.fields)


def sketch(tensors: Iterable[Any], size: int = 64) -> list[float]:
    """Compress tensors into a count sketch (Charikar et al. 2002), to compare gradients across runs.

    The distance between two sketches estimates that of the vectors with a relative error of about 1 / sqrt(size),
    provided that both were sharded identically.
    """
    import torch

    draw = torch.Generator().manual_seed(0)
    sums = torch.zeros(size, dtype=torch.float64)
    for tensor in tensors:
        flat = tensor.detach().reshape(-1).to("cpu", torch.float64)
        signs = torch.randint(2, flat.shape, generator=draw) * 2 - 1
        sums.index_add_(0, torch.randint(size, flat.shape, generator=draw), flat * signs)
    return sums.tolist()
