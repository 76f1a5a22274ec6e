"""The base class for a run's driver, which the built-in trainer shares with the slime and Miles integrations."""

from __future__ import annotations

import uuid
from argparse import Namespace
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import ray

from trainer_hooks.cells.faults import FaultPlan, parse_fault
from trainer_hooks.cells.quorum import Arbiter
from trainer_hooks.cells.ranks.collectives import StoreServer
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.cells.supervision.relocation import Relocation
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.events.heartbeat import Heartbeat
from trainer_hooks.events.ledger import Ledger
from trainer_hooks.events.log import EventLog
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.listener import listener

if TYPE_CHECKING:
    from trainer_hooks.view.control import ControlServer


class RunBase[Group: TrainGroup]:
    """Holds the rendezvous store, the trainer cells by role, the injected faults and the control API.

    Args:
        ledger: The history of GPU failures, from the events of the run's earlier drivers.
        **started: Further fields of the event `run_started`.
    """

    def __init__(self, log: EventLog, ledger: Ledger, faults: Sequence[str], **started: object) -> None:
        first = next(log.recovered, None)  # A resumed run keeps its original name.
        self.run = uuid.uuid4().hex[:12] if first is None else str(first["run"])
        self.log = log
        self.store = StoreServer(ray.util.get_node_ip_address())
        self.arbiter = Arbiter(log)
        self.relocation = Relocation(log, ledger)
        self.faults = FaultPlan([parse_fault(fault) for fault in faults], self._actors_of, log)
        self.groups: dict[str, Group] = {}
        self.steering: ControlServer | None = None
        self.rollout_id = 0
        deadline.follow(log)
        log.append("run_started", run=self.run, **started)
        self._heartbeat = Heartbeat(log.path.parent)

    def group_options(self, args: Namespace, can_restart: Callable[[], bool]) -> dict[str, Any]:
        """Return the arguments of `TrainGroup` that are the same for all roles and trainers."""
        shared = dict(arbiter=self.arbiter, store=self.store.address, log=self.log, relocation=self.relocation)
        policy = dict(wait=args.on_cell_failure == "wait", rebalance=not args.deterministic, can_restart=can_restart)
        return dict(shared, num_cells=args.num_trainer_cells, is_stopping=lambda: bool(listener.cause), **policy)

    def add_group(self, group: Group) -> None:
        """Register the actor's or the critic's cells, so that the control API and injected faults can reach them."""
        self.groups[group.role] = group
        group.on_heal = partial(self.faults.healing, "trainer" if group.role == "actor" else group.role)

    def start_control_api(self, args: Namespace) -> None:
        from trainer_hooks.view.control import ControlServer  # Imported late because it needs Starlette and uvicorn.

        def facts() -> dict[str, object]:
            progress = dict(rollout_id=self.rollout_id, num_rollout=args.num_rollout)
            return {**progress, "version": self.groups["actor"].version, **self._rollout_status()}

        self.steering = ControlServer(args, self.faults, self.groups, self._owner, facts)

    def close(self) -> None:
        """Stop the heartbeat and the control API, and write the events that disk errors have left in memory."""
        self._heartbeat.stop()
        self.log.flush()
        if self.steering is not None:
            self.steering.close()
            self.steering = None

    def _actors_of(self, side: str, cell: int) -> Sequence[Any]:
        """Return the actors of a trainer cell, or [] if it is down. A subclass adds the side "rollout"."""
        group = self.groups.get("actor" if side == "trainer" else side)
        trainer_cell = None if group is None else group.cells.get(cell)
        return trainer_cell.actors if trainer_cell is not None and trainer_cell.alive else []

    def _owner(self, side: str) -> Fleet:
        """Return the `Fleet` that suspends and resumes the cells of `side`, which is "trainer" or "rollout"."""
        return self.groups["actor"]

    def _rollout_status(self) -> dict[str, Any]:
        return {"tokens_per_s": None, "rollout": []}
