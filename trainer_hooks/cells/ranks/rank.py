"""The base class of a trainer cell's ranks: cross-cell all-reduce, voting and healing.

The trainer, built-in or a framework's own, provides its state and calls `sum_over_cells` and `commit` in each step. It needs
to know nothing else about other cells.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import ray
import torch
import torch.distributed as dist

from megatron_rollout.runtime.device import synchronize
from megatron_rollout.runtime.fault_injection import InjectedFault, fault_point
from megatron_rollout.runtime.process import CellProcess
from megatron_rollout.runtime.stacks import is_compiling
from trainer_hooks.cells.faults import sketch
from trainer_hooks.cells.quorum import Ballot, Discarded, Position, StepAlreadyApplied, Vote
from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.collectives import CrossCellGroup, GroupError
from trainer_hooks.cells.ranks.early_stop import EarlyStop, stop_points
from trainer_hooks.cells.ranks.relay import CellVotes, Relay
from trainer_hooks.cells.ranks.state import replicated_weights
from trainer_hooks.cells.ranks.state_transfer import receive_state, send_state
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.health import CellTimeouts, Phase, first_line

#: The Ray concurrency groups of a rank's actor. Heartbeats, aborts and votes are served while it trains.
#: A call whose connection has broken keeps its thread until the next vote.
CONCURRENCY = {"health": 16}
#: The size of the all-reduce that tests a link.
_PROBE_ELEMENTS = 1 << 18


class CellRank(CellProcess):
    """The base class of training actors. Call `join_cells` first, on the training thread."""

    cells: CrossCellGroup | None = None
    #: A value for the driver that is sent with the next vote.
    result: Any = None
    _watched_models: tuple[torch.nn.Module, ...] = ()
    _lockstep = False
    _last_result: object = None
    _early_stop: EarlyStop | None = None

    # Methods that the trainer implements.

    def state(self) -> Any:
        """Return everything that this rank's next step depends on, as containers, numbers, strings and tensors.

        Return the trainer's own tensors, not copies, so that a heal can receive into them.
        """
        raise NotImplementedError

    def load_state(self, state: Any) -> None:
        """Restore another rank's `state`. Some of its tensors may already be this rank's own."""
        raise NotImplementedError

    def heal_buffers(self) -> Any:
        """Return the tensors that a heal may overwrite in place, in the structure of `state`."""
        return self.state()

    def in_order[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the training thread, after all earlier work."""
        return work()

    # Methods that the trainer calls.

    def join_cells(
        self,
        role: str,
        cell: int,
        rank: int,
        timeouts: CellTimeouts,
        *,
        host: str,
        device: torch.device | None = None,
        sketches: bool = False,
    ) -> None:
        """Initialize this process as `rank` of `cell`.

        Args:
            host: The address on which gloo listens.
            device: The CUDA device for NCCL between cells, or None for gloo.
            sketches: Whether votes include a sketch of the gradient.
        """
        self.cell = cell
        self.timeouts = timeouts
        self.applied: Position | None = None
        self.sketches = sketches
        self.progress = 0
        self._phases: list[str] = []
        self._deciding = False
        self._error: Exception | None = None
        self._nonfinite = False
        self._compute_began = time.monotonic()
        self._ballot, self._attempt = Ballot(), 0
        self._ballot_lock = threading.Lock()
        link: dict[str, Any] = dict(device=device, host=host, timeouts=timeouts)
        self.cells = CrossCellGroup(role, rank, progress=self._reduced, **link)
        self._healing = CrossCellGroup(f"{role}-heal", rank, progress=self.moved, **link)

    def moved(self) -> None:
        """Advance the progress counter, which tells the driver that this rank is not hanging."""
        self.progress += 1

    def watch_model(self, model: torch.nn.Module, *, lockstep: bool = False) -> None:
        """Count the model's forward and backward passes as progress, and include it in the weight fingerprint.

        Args:
            lockstep: All ranks of the cell run Megatron's schedules together, with equally many micro-batches. The cell
                then abandons a step that has failed elsewhere at the next micro-batch, instead of finishing it.
        """

        def forward(module: Any, inputs: Any, output: Any) -> None:
            self.moved()
            if torch.is_grad_enabled():
                fault_point("forward")
            loss = output[0] if isinstance(output, tuple) else output
            if isinstance(loss, torch.Tensor) and loss.requires_grad:
                loss.register_hook(backward)

        def backward(gradient: torch.Tensor) -> None:
            self.moved()
            fault_point("backward")

        self._watched_models += (model,)
        self._lockstep |= lockstep
        model.register_forward_hook(forward)

    def check_own_gradients(self, gradients: Iterable[torch.Tensor]) -> None:
        """Check this rank's gradients for NaN and infinity, and report the result in the next vote.

        Call this before a reduction spreads such values to other ranks.
        """
        if sums := [gradient.sum().float() for gradient in gradients]:
            self._nonfinite |= not torch.stack(sums).isfinite().all()

    def weight_fingerprint(self) -> int | None:
        """Return a checksum of this rank's weights, or None if there is nothing to compare."""
        if not self._watched_models or self._group().world < 2:
            return None
        return fingerprint(weight for model in self._watched_models for weight in replicated_weights(model))

    def sum_over_cells(self, tensors: Sequence[torch.Tensor]) -> None:
        """Sum the tensors in place across the same rank of all cells.

        A failure is reported in the vote instead of raised. The other ranks of this cell may have succeeded, and they
        need this rank in their collectives until then.
        """
        if self._error is None:
            try:
                self._all_reduce(tensors)
            except Exception as error:
                self._error = error

    def fail(self, error: Exception) -> None:
        """Vote against the current step."""
        self._error = self._error or error

    def point(self, name: str) -> None:
        """Run the fault injection point `name`, between the backward pass and the vote.

        An injected exception is not raised. It makes this rank vote against the step.
        """
        if self._error is not None:
            return
        try:
            fault_point(name)
        except InjectedFault as fault:
            self.fail(fault)

    def commit(self, position: Position, gradient: Iterable[torch.Tensor] = ()) -> None:
        """Vote on a step, and return if it is committed. The caller must then apply it and set `applied`.

        Raises:
            Discarded: The step was not committed.
            StepAlreadyApplied: This rank has already applied the step.
            TimeoutError: The driver did not answer.
        """
        if self.applied is not None and position <= self.applied:
            raise StepAlreadyApplied(
                f"cell {self.cell} has applied step {self.applied}, so it cannot take step {position}"
            )
        self.point("before_vote")
        vote = Vote(
            position,
            cause="" if self._error is None else first_line(self._error),
            applied=self.applied,
            gradient=sketch(gradient) if self.sketches and self._error is None else None,
            result=self.result,
            fingerprint=self.weight_fingerprint(),
            nonfinite=self._nonfinite,
            compute_s=time.monotonic() - self._compute_began,
            link_failed=isinstance(self._error, GroupError),
            diagnosis=diagnose(self._error),
        )
        self.result, self._deciding = None, True
        try:
            committed = self._ballot.vote(vote, self.timeouts.attempt_s)
        finally:
            self._deciding = False
            self._begin_step()
        if not committed:
            raise Discarded(f"cell {self.cell}, step {position}: {vote.cause or 'another cell objected'}")
        fault_point("before_step")

    def attempt[T](self, number: int, work: Callable[[], T]) -> T | None:
        """Run `work`, which calls `commit` once per step. Return its result, or None if a step was discarded.

        Args:
            number: Identifies the attempt in `next_vote`, and must increase with every call.
        """

        def store() -> dist.Store:
            return dist.PrefixStore(f"early-stop/{number}", dist.distributed_c10d._get_default_store())

        def stop_if_lost(forward_only: bool) -> None:
            if forward_only and self.applied != applied_before:
                return  # This pass may follow the last committed step, where an exception would get the cell killed.
            self._propose_stop()
            if self._early_stop is not None and self._early_stop.should_stop():
                self._group().check()

        ballot, applied_before = self._ballot_of(number), self.applied
        self._begin_step()
        if self._lockstep:
            self._early_stop = EarlyStop(store, dist.get_rank(), dist.get_world_size(), self.timeouts.attempt_s)
        last_vote = Vote(None)
        try:
            with stop_points(stop_if_lost) if self._lockstep else nullcontext():
                self._last_result = result = work()
                return result
        except Discarded:
            return None
        except BaseException as error:
            last_vote = Vote(
                None, first_line(error), link_failed=isinstance(error, GroupError), diagnosis=diagnose(error)
            )
            raise
        finally:
            self._early_stop = None
            ballot.cast(replace(last_vote, applied=self.applied))

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Mark this rank as working in phase `name` for the duration of the block.

        `limits_by_phase` defines how long the rank may make no progress in each phase before it counts as hung.
        """
        self._phases.append(str(name))
        self.moved()
        try:
            yield
        finally:
            self.moved()
            self._phases.pop()

    # Methods that the driver calls.

    @ray.method(concurrency_group="health")
    def identity(self) -> tuple[str, int]:
        """Return (hostname, pid), also while the model is being built."""
        return super().identity()

    @ray.method(concurrency_group="health")
    def next_vote(self, number: int, commit: bool | None = None, turn: int | None = None) -> Vote:
        """Deliver the decision on the previous vote, if any, and return this rank's next vote in attempt `number`."""
        return self._ballot_of(number).next(commit, self.timeouts.attempt_s, turn)

    @ray.method(concurrency_group="health")
    def cell_votes(
        self,
        number: int,
        commit: bool | None,
        position: Position | None,
        ranks: Sequence[Any] | None,
        turn: int | None = None,
    ) -> CellVotes:
        """Call `next_vote` on all ranks of this cell, and return their votes as `Relay.votes` does.

        Args:
            position: The step that the ranks should vote on, or None if their work should have ended.
            ranks: The actor handles of the cell. Only the first call needs them.
        """
        if ranks is not None:
            self._relay = Relay(ranks)
        self._relay.request_votes(number, commit, turn)
        return self._relay.votes(position, self.timeouts.attempt_s)

    @ray.method(concurrency_group="health")
    def remaining_votes(self, position: Position | None) -> CellVotes:
        """Return the votes that were still outstanding when `cell_votes` returned early at an objection or a death."""
        return self._relay.votes(position, self.timeouts.attempt_s)

    @ray.method(concurrency_group="health")
    def abort_cell(self, reason: str, number: int) -> None:
        """Call `abort_cross_cell` on all ranks of this cell. This needs an earlier call of `cell_votes`."""
        self._relay.abort(reason, number)

    @ray.method(concurrency_group="health", enable_task_events=False)  # Ray would keep 4 KB for each heartbeat.
    def beat(self) -> tuple[int, str, str]:
        """Return the progress counter, the activity ("idle", "working" or "waiting") and the phase. This never blocks."""
        phases = [] if self.cells is None else self._phases[-1:]
        if self.cells is None or not phases:
            return 0 if self.cells is None else self.progress, "idle", ""
        if self.cells.waiting:
            return self.progress, "waiting", Phase.CROSS_CELL.value
        if self._deciding or self._healing.waiting:
            return self.progress, "waiting", phases[0]
        compiles = phases == [Phase.TRAIN] and self._is_compiling()
        return self.progress, "working", Phase.COMPILE.value if compiles else phases[0]

    def _is_compiling(self) -> bool:
        return any(map(is_compiling, sys._current_frames()))  # A backward pass has its own thread.

    def last_result(self) -> object:
        """Return the result of the last `attempt` again, for a driver that lost its connection during that call.

        This call is queued behind the rank's earlier work, so the attempt has ended by then.
        """
        return self._last_result

    def configure(self, store: str, number: int, cell_rank: int, cells: int) -> None:
        """Join cross-cell group `number` as member `cell_rank` of `cells`."""

        def join() -> None:
            with self.phase("configure"):
                self._group().configure(store, number, cell_rank, cells)

        self.in_order(join)

    @ray.method(concurrency_group="health")
    def abort_cross_cell(self, reason: str, number: int) -> None:
        """Abort cross-cell group `number`, because one of its members has died or failed."""
        self._group().abort(reason, number)
        self._propose_stop()

    def send_heal(self, store: str, number: int) -> int:
        """Send this rank's state to the same rank of a healing cell, and return its size in bytes.

        Raises:
            GroupError: The peer died, stalled or rejected the state. This rank's own state is unchanged.
        """
        return self.heal(store, number, 0, lambda group: send_state(group, 1, (self.applied, self.state())))

    def receive_heal(self, store: str, number: int) -> int:
        """Overwrite this rank's state with that of a live cell, verify it by checksum, and return its size in bytes.

        Raises:
            GroupError: The transfer or the verification failed. The state is undefined until another heal succeeds.
        """

        def load(state: Any) -> None:
            self.applied, rest = state
            self.load_state(rest)

        def receive(group: CrossCellGroup) -> int:
            into = self.applied, self.heal_buffers()
            return receive_state(group, 0, load, into=into, read_back=lambda: (self.applied, self.state()))

        return self.heal(store, number, 1, receive)

    def probe_link(self, store: str, number: int, rank: int) -> None:
        """Test the connection to one other cell with a small all-reduce, and raise GroupError if it fails.

        The test uses the process group for heals, so the quorum's group is not affected.
        """

        def work() -> None:
            with closing(self._healing):
                self._prove_link(store, number, rank)

        self.in_order(work)

    @ray.method(concurrency_group="health")
    def abort_heal(self, reason: str, number: int) -> None:
        """Abort heal `number`, because its other side has failed."""
        self._healing.abort(reason, number)

    def heal(self, store: str, number: int, rank: int, transfer: Callable[[CrossCellGroup], int]) -> int:
        """Run `transfer` in a separate group of two, so that its failure does not affect the quorum."""

        def work() -> int:
            with closing(self._healing), self.phase(Phase.HEAL):
                synchronize()  # An offloaded optimizer writes the weights on its own stream.
                self._prove_link(store, number, rank)
                fault_point("heal_source" if rank == 0 else "heal_destination")
                return transfer(self._healing)

        return self.in_order(work)

    def _prove_link(self, store: str, number: int, rank: int) -> None:
        with self.phase(Phase.PROBE):
            self._healing.configure(store, number, rank, 2)
            self._healing.all_reduce([torch.zeros(_PROBE_ELEMENTS)])

    def _begin_step(self) -> None:
        self._error, self._nonfinite, self._compute_began = None, False, time.monotonic()

    def _all_reduce(self, tensors: Sequence[torch.Tensor]) -> None:
        """Sum across cells, and exclude the wait from this rank's compute time."""
        began = time.monotonic()
        try:
            self._group().all_reduce(tensors)
        finally:
            self._compute_began += time.monotonic() - began

    def _propose_stop(self) -> None:
        if (stop := self._early_stop) is not None and self._group().world:
            try:
                self._group().check()
            except GroupError:
                stop.propose()

    def _reduced(self) -> None:
        self.moved()
        fault_point("in_reduce")

    def _group(self) -> CrossCellGroup:
        if self.cells is None:
            raise RuntimeError("join_cells has not been called")
        return self.cells

    def _ballot_of(self, number: int) -> Ballot:
        """Return the ballot of attempt `number`.

        The training thread or the driver's first request for a vote creates it.
        """
        with self._ballot_lock:
            if number < self._attempt:
                raise ValueError(
                    f"cell {self.cell} is already at attempt {self._attempt}, but got a call for attempt {number}"
                )
            if number > self._attempt:
                self._ballot, self._attempt = Ballot(), number
            return self._ballot
