"""Record what each cell's death says about its GPUs, and move cells that keep failing to other GPUs.

Two things confirm that a GPU is faulty, and keep cells off it even if there is no spare: a GPU driver error whose rank
is known, and non-finite gradients that stay with a cell when its samples change. Every other failure is only recorded
in the ledger.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.diagnosis import Cause
from trainer_hooks.cells.supervision.exits import VANISHED, describe_process, last_signal
from trainer_hooks.cells.supervision.hardware import Hardware, Slot, gpu_set_of, has_lost_node
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.supervision.relocation import Named, Relocation


class FleetGpus:
    """Answers a fleet's questions about its cells' GPUs, and reports their failures to the run's `Relocation`.

    Args:
        named: Returns the fields that name a cell in the event log.
    """

    def __init__(self, hardware: Hardware, relocation: Relocation, named: Callable[[Cell], Named]) -> None:
        self._hardware = hardware
        self._relocation = relocation
        self._named = named

    def next_slots(self, cell: Cell) -> Sequence[Slot]:
        """Return the GPUs on which the cell would start now."""
        return (self._hardware.table or self._hardware).slots_of(cell.index)

    def is_avoided(self, cell: Cell) -> bool:
        """Return whether a restarted run should avoid the cell's GPUs, because they are faulty or were unreachable."""
        return self._relocation.avoids(self.next_slots(cell))

    def describe(self, cell: Cell, ranks: Sequence[int] = ()) -> str:
        """Name the GPUs of some ranks of a cell (default: all) for an operator, or their hosts if the GPUs are unknown."""
        if named := self._hardware.describe(cell.index, ranks):
            return named
        hosts = sorted({host for rank, (host, _) in enumerate(cell.identities) if not ranks or rank in ranks})
        owner = f"rank {', '.join(map(str, ranks))}" if ranks else "all ranks"
        return f"the devices of {owner}" + (f" on {', '.join(hosts)}" if hosts else "")

    def locate(self, cell: Cell, cause: DeathCause) -> DeathCause:
        """Return `cause` with details for an operator: the rank, process, node and log file, and the signal of a crash.

        If the rank is unknown, the details name all GPUs of the cell.
        """
        rank = 0 if len(cell.identities) == 1 else cause.seen_in
        if rank is None:
            return replace(cause, detail=f"{cause.detail} [{self.describe(cell)}]".lstrip())
        if not cell.identities:  # Its start has failed.
            return replace(cause, detail=f"{cause.detail} [rank {rank}, {self.describe(cell, [rank])}]")
        host, pid = identity = cell.identities[rank]
        slots = self._hardware.slots_of(cell.index)
        detail = cause.detail
        if cause.kind is DeathKind.EXIT and VANISHED in detail:
            signal = last_signal(identity, slots[rank].node if slots else "")
            detail = f"it has crashed with {signal}" if signal else f"{detail}, as after SIGKILL"
        process = describe_process(pid, slots[rank].address if slots else host)
        return replace(cause, detail=f"{detail} [rank {rank}, {process}]".lstrip())

    def note_end(self, cell: Cell, cause: DeathCause | None) -> None:
        """Record in the cell and in the ledger whether the cell's GPUs may have caused its death.

        `cause` is None if an operator suspended the cell.
        """
        cell.failed_on = self._hardware.slots_of(cell.index)
        # The heartbeats may have noticed a lost node before Ray did.
        cell.suspect = cause is not None and _may_be_place(cell, cause) and not has_lost_node(cell.failed_on)
        if cause is not None and cause.kind is DeathKind.CUT_OFF:
            outcome = "cut_off"
        elif cell.suspect:
            outcome = "failed"
        else:  # This kind of death says nothing about the GPUs.
            outcome = "stopped"
        self._relocation.note(self._named(cell), cell.failed_on, outcome)
        if cause is not None:
            self._note_proof(cell, cause)

    def _note_proof(self, cell: Cell, cause: DeathCause) -> None:
        if cause.diagnosis.proves_gpu_faulty:
            if cause.rank is not None:
                cell.faulty_ranks = [cause.rank]
            elif len(cell.failed_on or cell.actors) == 1:
                cell.faulty_ranks = [0]
        if cell.faulty_ranks:
            gpus = gpu_set_of(slot for rank, slot in enumerate(cell.failed_on) if rank in cell.faulty_ranks)
            self._relocation.exclude(self._named(cell), gpus, self.describe(cell, cell.faulty_ranks), str(cause))

    def replace_lost(self, cell: Cell) -> None:
        """Look for spare GPUs if the cell has lost a node. See `Relocation.replace_lost`."""
        if (table := self._hardware.table) is not None:
            self._relocation.replace_lost(self._named(cell), table, table.span(cell.index))

    def has_moved(self, cell: Cell) -> bool:
        """Try to move a cell that is out of restarts to other GPUs, and return whether it now has GPUs to start on."""
        table = self._hardware.table
        if table is None:
            return False
        span = table.span(cell.index)
        if cell.suspect or table.known_faulty(cell.index):
            ranks = [] if cell.cause is None or cell.cause.rank is None else [cell.cause.rank]
            self._relocation.move(self._named(cell), table, span, cell.failed_on, ranks)
        slots = table.get(span.start, len(span))
        if slots is None:
            return False
        if gpu_set_of(slots) != gpu_set_of(cell.failed_on):
            return True
        # An operator may have lifted the exclusion through another role's cell.
        return cell.retry_at == math.inf and not self._relocation.avoids(slots)


def _may_be_place(cell: Cell, cause: DeathCause) -> bool:
    """Return whether the cell's GPUs may have caused its death, so that moving to other GPUs could help."""
    if cause.may_be_gpu:
        return True
    # New processes that have done no work cannot run out of memory through a leak. A stray process may hold the memory.
    # And if they raise an error in code that another cell runs, their node's packages may differ.
    has_not_worked = cell.down_since < cell.died_at
    is_own_error = cause.kind in (DeathKind.EXCEPTION, DeathKind.NEVER_STARTED)
    return has_not_worked and is_own_error and cause.diagnosis.cause is not Cause.STORAGE
