"""Make the worker manager of Miles' development version follow lost nodes and excluded GPUs.

Miles restarts a cell on its original GPUs, and holds one lock for all cells while Ray looks for them. Here, the trainer
controller tells the manager where the GPUs are, and a cell without GPUs is not started.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import threading
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any

import ray
from miles.utils.workers import ray_worker_manager
from miles.utils.workers.worker_spec import BaseWorkerSpec

from megatron_rollout.patches import patch, require
from trainer_hooks.cells.supervision.hardware import SharedHardware, Slot, SlotTable, near_driver
from trainer_hooks.frameworks.miles.worker_manager.spares import ClaimingCommandActor, install_spares


class BoundCommandActor(ClaimingCommandActor):
    """A command actor that kills its command's whole process group when it exits.

    Miles kills only the shell, which leaves the router running.
    """

    def run(self, cmd: str, envs: dict[str, str]) -> None:
        super().run(cmd, envs)
        script = f"exec 3<&0 >/dev/null 2>&1; (read _ <&3; kill -KILL -{self._process.pid}) &"
        self._guard = subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE, start_new_session=True)
        self._guard.wait()


class WorkerManager(ray_worker_manager.RayWorkerManager):
    """Starts each cell on the GPUs that `set_slots` last reported for it."""

    pgs: dict[str, Any]

    def __init__(self) -> None:
        super().__init__()
        self._slots: Sequence[Slot] = ()
        self._revision = -1
        self._placing = asyncio.Lock()
        patch(ray_worker_manager, "CommandActor", BoundCommandActor, reason="The router must not outlive the run.")

    @staticmethod
    def launch(args: Namespace, specs: list[BaseWorkerSpec], pgs: dict[str, object], **options: object) -> Any:
        name = require(ray_worker_manager, "_ACTOR_NAME", reason="Miles finds its worker manager by name.")
        manager = ray.remote(WorkerManager).options(name=name, scheduling_strategy=near_driver()).remote()
        ray.get(manager.init.remote(args, specs, pgs, **options))
        return manager

    async def init(
        self, args: Namespace, specs: list[BaseWorkerSpec], pgs: dict[str, object], **options: object
    ) -> None:
        install_spares(args)
        if not args.pin_rollout_manager_to_head:
            patch(
                ray_worker_manager,
                "compute_ray_pin_head_options",
                lambda: {"scheduling_strategy": near_driver()},
                reason="Losing a worker node must not kill the controllers or the router.",
            )
        await super().init(args, [spec if spec.scheduling.pg_name else _pinned(spec) for spec in specs], pgs, **options)

    def all_gpus(self) -> tuple[Any, ...]:
        """Return the placement group with the bundle and the GPU index of every slot, the trainer's first."""
        return tuple(self.pgs["actor"])

    def set_slots(self, slots: Sequence[Slot], revision: int) -> None:
        """Record the run's current GPUs, and kill the cells whose GPUs have changed. This also ends a pending start."""
        if revision <= self._revision:
            return
        before = self._slots or slots
        self._slots = slots
        self._revision = revision
        for cell in self._all_cells():
            span = self._span(cell)
            if before[span] != slots[span]:
                for handle in filter(None, (actor.actor_handle for actor in cell.actors or ())):
                    ray.kill(handle)

    async def start_cells(self, cell_ids: list[str]) -> None:
        """Start those of the given cells that have GPUs. Miles' fault tolerance controller asks again for the others."""
        if not self._slots:
            await super().start_cells(cell_ids)
            return
        for cell in map(self._find_cell, cell_ids):
            async with self._placing:
                slots = self._slots[self._span(cell)]
                if not all(slot.node for slot in slots):
                    continue
                if name := cell.spec.scheduling.pg_name:
                    side = self._slots[self._first_slot(name) :]
                    bundles = [slot.bundle for slot in side]
                    gpus = [slot.gpu for slot in side]
                    self.pgs[name] = type(self.pgs[name])(slots[0].group, bundles, gpus)
                await super().start_cells([cell.cell_id])

    def _first_slot(self, side: str) -> int:
        return len(self._slots) - len(self.pgs[side].pg_reordered_gpu_ids)

    def _span(self, cell: Any) -> slice:
        scheduling = cell.spec.scheduling
        if scheduling.pg_name is None:
            return slice(0)
        gpus = scheduling.gpus_per_cell()
        first = self._first_slot(scheduling.pg_name) + scheduling.pg_slot_offset + cell.cell_index * gpus
        return slice(first, first + gpus)


def _pinned(spec: BaseWorkerSpec) -> BaseWorkerSpec:
    return spec.model_copy(update={"scheduling": spec.scheduling.model_copy(update={"pin_to_head": True})})


class ReportedHardware(SharedHardware):
    """The trainer's view of the GPUs, which reports every change to the worker manager."""

    _lock = threading.Lock()  # The actor and the critic report the same table.
    _revisions = itertools.count()

    def __init__(self, table: SlotTable, started_on: Mapping[int, list[Slot]]) -> None:
        super().__init__(table, started_on)
        self._manager = WorkerManager.get_handle()
        self._reported: list[Slot] = []
        self._call: Any = None

    def refresh(self) -> None:
        super().refresh()
        self.report()

    def report(self) -> Any:
        """Send the GPU slots to the worker manager if they have changed. Return a reference that resolves on arrival."""
        with self._lock:
            if (slots := self._table.slots) != self._reported:
                self._reported = slots
                self._call = self._manager.set_slots.remote(slots, next(self._revisions))
            return self._call
