"""One rank of a trainer cell, as its train group speaks to it.

The trainer around it is the built-in one or a host's own. It says what its state is, brings what it computes to
`sum_over_cells` and `commit`, and knows nothing else of other cells.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import ray
import torch

from megatron_rollout.fault_injection import InjectedFault, fault_point
from megatron_rollout.process import CellProcess
from trainer_hooks.cells.group import CrossCellGroup
from trainer_hooks.cells.health import CellTimeouts, first_line
from trainer_hooks.cells.quorum import Ballot, Discarded, Position, StepAlreadyApplied, Vote
from trainer_hooks.cells.state_transfer import receive_state, send_state
from trainer_hooks.faults import sketch

T = TypeVar("T")

#: Ray's concurrency groups of a rank's actor: heartbeats, aborts and votes go on beside its work.
CONCURRENCY = {"health": 4}


class CellRank(CellProcess):
    """Base of the actors that train. `join_cells` comes first, in the thread that trains."""

    cells: CrossCellGroup | None = None
    #: travels with the next vote
    result: Any = None

    # -- what the trainer says -------------------------------------------------------------------------------------

    def state(self) -> Any:
        """Everything that the next step depends on, of this rank: containers, numbers, strings and tensors."""
        raise NotImplementedError

    def load_state(self, state: Any) -> None:
        raise NotImplementedError

    def in_order(self, work: Callable[[], T]) -> T:
        """Run `work` in the thread that trains, after what came before it."""
        return work()

    # -- what the trainer calls ------------------------------------------------------------------------------------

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
        """This is `rank` of `cell`. device: over which NCCL links the cells; None: gloo on the address `host`.
        sketches: votes hold a sketch of the gradient."""
        self.cell = cell
        self.timeouts = timeouts
        self.applied: Position | None = None
        self.sketches = sketches
        self.progress = 0
        self._phases: list[str] = []
        self._deciding = False
        self._error: Exception | None = None
        self._ballot, self._attempt = Ballot(), 0
        self._ballot_lock = threading.Lock()
        link: dict[str, Any] = dict(device=device, host=host, timeouts=timeouts)
        self.cells = CrossCellGroup(role, rank, progress=self._reduced, **link)
        self._healing = CrossCellGroup(f"{role}-heal", rank, progress=self.moved, **link)

    def moved(self) -> None:
        """A piece of work is done: whoever watches this rank sees that it does not hang."""
        self.progress += 1

    def watch_model(self, model: torch.nn.Module, *, alone: bool = False) -> None:
        """Every forward and backward of a micro-batch is progress (and a moment at which a test may break this rank).

        alone: this rank is its whole cell, so that it may stop as soon as the other cells have given up.
        """

        def forward(module: Any, inputs: Any, output: Any) -> None:
            self.moved()
            if torch.is_grad_enabled():
                fault_point("forward")
                if alone:
                    self._group().check()
            loss = output[0] if isinstance(output, tuple) else output
            if isinstance(loss, torch.Tensor) and loss.requires_grad:
                loss.register_hook(backward)

        def backward(gradient: torch.Tensor) -> None:
            self.moved()
            fault_point("backward")

        model.register_forward_hook(forward)

    def sum_over_cells(self, tensors: Sequence[torch.Tensor]) -> None:
        """Sum in place over the same rank of all cells.

        A failure waits for the vote: the other ranks of this cell, whose sums may have worked, are in collectives with
        this one until then.
        """
        if self._error is None:
            try:
                self._group().all_reduce(tensors)
            except Exception as error:  # whatever it is, it is this rank's vote
                self._error = error

    def fail(self, error: Exception) -> None:
        """The step must not count; said with the vote."""
        self._error = self._error or error

    def point(self, name: str) -> None:
        """A place between the gradient and the vote at which a test may break this rank. An exception waits for the
        vote, as in `sum_over_cells`; where the step has failed already, the vote has no room for it."""
        if self._error is not None:
            return
        try:
            fault_point(name)
        except InjectedFault as fault:
            self.fail(fault)

    def commit(self, position: Position, gradient: Iterable[torch.Tensor] = ()) -> None:
        """Vote; returns if the step counts, and then `applied` must be set as soon as it is applied.

        Raises Discarded, StepAlreadyApplied; TimeoutError: the driver does not answer.
        """
        if self.applied is not None and position <= self.applied:
            raise StepAlreadyApplied(f"cell {self.cell} has applied step {self.applied}, {position} came after it")
        self.point("before_vote")
        error, self._error = self._error, None
        found = sketch(gradient) if self.sketches and error is None else None
        result, self.result = self.result, None
        vote = Vote(position, "" if error is None else first_line(error), self.applied, found, result)
        self._deciding = True
        try:
            counts = self._ballot.vote(vote, self.timeouts.attempt_s)
        finally:
            self._deciding = False
        if not counts:
            raise Discarded(f"cell {self.cell}, step {position}: {vote.cause or 'another cell objected'}")
        fault_point("before_step")

    def attempt(self, number: int, work: Callable[[], T]) -> T | None:
        """Run `work`, which comes to `commit` for each of its steps; None if one was discarded. number: of the attempt,
        only grows; the driver asks for the votes under it."""
        ballot = self._ballot_of(number)
        self._error = None
        cause = ""
        try:
            return work()
        except Discarded:
            return None
        except BaseException as error:
            cause = first_line(error)
            raise
        finally:
            ballot.end(Vote(None, cause, self.applied))

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """This rank is at work, in a phase that may have a deadline of its own."""
        self._phases.append(name)
        self.moved()
        try:
            yield
        finally:
            self.moved()
            self._phases.pop()

    # -- what the driver calls ---------------------------------------------------------------------------------------

    @ray.method(concurrency_group="health")
    def next_vote(self, number: int, commit: bool | None = None) -> Vote:
        """This rank's next vote in attempt `number`. commit: the decision on the one before."""
        return self._ballot_of(number).next(commit, self.timeouts.attempt_s)

    @ray.method(concurrency_group="health")
    def beat(self) -> tuple[int, str, str]:
        """(progress counter, "idle", "working" or "waiting" for other cells, what it does). Never blocks."""
        if self.cells is None or not self._phases:
            return 0 if self.cells is None else self.progress, "idle", ""
        waiting = self._deciding or self.cells.waiting or self._healing.waiting
        return self.progress, "waiting" if waiting else "working", self._phases[-1]

    def configure(self, store: str, number: int, cell_rank: int, cells: int) -> None:
        """Join cross-cell group `number`: the ranks at this rank's place in all `cells` of the quorum, in which this
        one is number `cell_rank`."""

        def join() -> None:
            with self.phase("configure"):
                self._group().configure(store, number, cell_rank, cells)

        self.in_order(join)

    @ray.method(concurrency_group="health")
    def abort_cross_cell(self, reason: str, number: int) -> None:
        """A member of the quorum is dead or has failed: make a collective of cross-cell group `number` raise now."""
        self._group().abort(reason, number)

    def send_heal(self, store: str, number: int) -> int:
        """Give this rank's state to its counterpart in a cell that heals; returns the bytes. number: of this heal, only
        grows. Raises GroupError: the peer died, stalled or refused; this rank's own state was only read."""
        return self.heal(store, number, 0, lambda group: send_state(group, 1, (self.applied, self.state())))

    def receive_heal(self, store: str, number: int) -> int:
        """Take over the state of a live cell's rank at the same place. Raises GroupError: take another source."""

        def load(state: Any) -> None:
            self.applied, rest = state
            self.load_state(rest)

        return self.heal(store, number, 1, lambda group: receive_state(group, 0, load))

    @ray.method(concurrency_group="health")
    def abort_heal(self, reason: str, number: int) -> None:
        """The other side of heal `number` has failed."""
        self._healing.abort(reason, number)

    def heal(self, store: str, number: int, rank: int, transfer: Callable[[CrossCellGroup], int]) -> int:
        """Run `transfer` in a group of two, so that its failure breaks no quorum."""

        def work() -> int:
            try:
                with self.phase("heal"):
                    self._healing.configure(store, number, rank, 2)
                    fault_point("heal_source" if rank == 0 else "heal_destination")
                    return transfer(self._healing)
            finally:
                self._healing.close()

        return self.in_order(work)

    def _reduced(self) -> None:
        self.moved()
        fault_point("in_reduce")

    def _group(self) -> CrossCellGroup:
        if self.cells is None:
            raise RuntimeError("join_cells has not been called")
        return self.cells

    def _ballot_of(self, number: int) -> Ballot:
        """Made by whoever comes first, the work or the driver's question. Raises ValueError for an older attempt's."""
        with self._ballot_lock:
            if number < self._attempt:
                raise ValueError(f"cell {self.cell} is at attempt {self._attempt}, this is about {number}")
            if number > self._attempt:
                self._ballot, self._attempt = Ballot(), number
            return self._ballot
