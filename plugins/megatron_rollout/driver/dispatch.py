"""Send requests to rollout cells as a router decides, with one thread per cell, and reassign those of a cell that fails."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from megatron_rollout.driver.cell import CellDead, RolloutCell
from megatron_rollout.driver.routers import Router, StaticRouter
from megatron_rollout.seeds import derive_seed
from megatron_rollout.types import CellFailed, GenerationOutput, GenerationRequest, TokenDelta

logger = logging.getLogger(__name__)

#: The long-poll interval of `collect`, and the timeout after which an unresponsive leader counts as dead, in seconds.
_POLL_S, _SILENT_S = 2.0, 60.0


class NoCells(RuntimeError):
    """No rollout cell is left to generate; the message holds the first cause."""


@dataclass
class _Sample:
    """An unfinished request, its future, and the token deltas received since it was last sent."""

    request: GenerationRequest
    output: Future[GenerationOutput] = field(default_factory=Future)
    arrived: list[TokenDelta] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.output.set_running_or_notify_cancel()  # Prevent cancellation, so that `set_result` always succeeds.

    def keep(self) -> None:
        """Append the tokens received so far to the request, so that a retry on another cell continues after them."""
        if self.arrived:
            self.request = replace(
                self.request,
                output_ids=(*self.request.output_ids, *(token for d in self.arrived for token in d.output_ids)),
                logprobs=(*self.request.logprobs, *(logprob for d in self.arrived for logprob in d.logprobs)),
                weight_versions=self.arrived[-1].weight_versions,
            )
            self.arrived = []


def _log_down(index: int, cause: str) -> None:
    logger.warning("server %d is down: %s", index, cause)


class Dispatcher:
    """Send requests to cells as a router decides, and collect their outputs.

    Args:
        on_cell_down: Called with (index, cause) once per death, after the cell's requests have been reassigned. It runs
            in the thread that detected the death. By default, the death is logged.
        may_recover: Returns whether a dead cell may come back. If not, losing the last cell fails all requests.
        keep_partial: Resume reassigned requests from their last received token. Ignored with a `StaticRouter`.
    """

    def __init__(
        self,
        cells: Iterable[RolloutCell],
        router: Router | StaticRouter,
        *,
        on_cell_down: Callable[[int, str], None] = _log_down,
        may_recover: Callable[[], bool] = lambda: False,
        keep_partial: bool = False,
    ) -> None:
        self.router = router
        self.cells: dict[int, RolloutCell] = {}
        self.may_recover = may_recover
        self._first_cause = ""
        self.on_cell_down = on_cell_down
        self._keep_partial = keep_partial and isinstance(router, Router)
        self._lock = threading.RLock()
        self._samples: dict[str, _Sample] = {}
        self._closed = False
        self._unseeded = itertools.count()
        for cell in cells:
            self.attach(cell)

    # -- requests -------------------------------------------------------------------------------------------------

    def submit(self, requests: Sequence[GenerationRequest]) -> list[Future[GenerationOutput]]:
        """Queue requests and return their futures, which always resolve to an output. Their callbacks must not block.

        Raises:
            NoCells: No cell is up, and none may come back.
        """
        requests = [self._seeded(request) for request in requests]
        samples = [_Sample(request) for request in requests]
        with self._lock:
            if not self.router.up and not self.may_recover():
                raise NoCells(self._no_cells())
            self.router.submit(*requests)
            self._samples.update((sample.request.request_id, sample) for sample in samples)
        self.pump()
        return [sample.output for sample in samples]

    def _seeded(self, request: GenerationRequest) -> GenerationRequest:
        """Give a request without a seed a derived one, so that it samples alike on whichever cell runs it.

        A reused request id gets a new seed, and a rerun of the program gets the same seeds.
        """
        if request.sampling.seed is not None:
            return request
        seed = derive_seed(request.request_id, next(self._unseeded))
        return replace(request, sampling=request.sampling.with_seed(seed))

    def pump(self) -> None:
        """Send all requests that the router can assign now."""
        with self._lock:
            by_cell: dict[int, list[GenerationRequest]] = {}
            for cell, request in self.router.take():
                # This is None for an aborted request that stays in its sub-batch (`StaticRouter`).
                sample = self._samples.get(request.request_id)
                by_cell.setdefault(cell, []).append(sample.request if sample else request)
            for cell, requests in by_cell.items():
                self.cells[cell].submit(requests, stream=self._keep_partial)

    def abort(self, request_ids: Iterable[str]) -> None:
        """Abort requests. Queued ones resolve immediately, and running ones when their cell returns them."""
        by_cell: dict[int | None, list[str]] = {}
        with self._lock:
            for name in request_ids:
                if name in self._samples:
                    by_cell.setdefault(self.router.cell_of(name), []).append(name)
            held = by_cell.pop(None, [])
            self.router.withdraw(*held)
        self._end(dict.fromkeys(held, ""), "abort")
        for index, names in by_cell.items():
            if index is not None and (cell := self.cells.get(index)) is not None:
                cell.abort(names)

    def abort_all(self) -> None:
        self.abort(list(self._samples))

    def fail_all(self, reason: str) -> None:
        """Resolve all unfinished requests with the error `reason`."""
        self._end(dict.fromkeys(list(self._samples), reason), "error")

    def _end(self, reasons: Mapping[str, str], finish_reason: str, cell: int | None = None) -> None:
        """Resolve the requests in {id: error} with their partial output.

        Do not hold the lock here: a future's callback may need another lock whose holder is calling the dispatcher.
        """
        with self._lock:
            self.router.withdraw(*reasons)
            ended = [(self._samples.pop(name), error) for name, error in reasons.items() if name in self._samples]
        for sample, error in ended:
            sample.output.set_result(sample.request.ended(finish_reason, error=error or None, cell=cell))

    # -- cells ----------------------------------------------------------------------------------------------------

    def attach(self, cell: RolloutCell) -> None:
        """Register a new or restarted cell. It gets requests after `cell_up`."""
        with self._lock:
            self.cells[cell.index] = cell
        threading.Thread(target=self._collect, args=(cell,), name=f"collect-{cell.index}", daemon=True).start()

    def cell_up(self, index: int) -> None:
        """Start routing to a cell that has the current weights, unless it has died."""
        with self._lock:
            if index in self.cells:
                self.router.cell_up(index)
        self.pump()

    def cell_down(self, index: int, cause: str) -> None:
        """Stop routing to a cell, and reassign its requests."""
        with self._lock:
            if index in self.router.up:
                _log_down(index, cause)
            failed = self._take_down(index, cause)
        self._end(failed, "error", index)
        self.pump()

    def cell_died(self, cell: RolloutCell, cause: str) -> None:
        """Remove a dead cell, reassign its requests, and ignore any late outputs from it."""
        with self._lock:
            if self.cells.get(cell.index) is not cell:
                return
            failed = self._take_down(cell.index, cause)
            del self.cells[cell.index]
            if self.router.up and not self.may_recover():
                self.router.give_up(cell.index)  # Otherwise a `StaticRouter` would hold its requests forever.
        self._end(failed, "error", cell.index)
        self.pump()
        self.on_cell_down(cell.index, cause)

    def _take_down(self, index: int, cause: str) -> dict[str, str]:
        """Mark a cell as down, and return {id: error} for requests that cannot be retried. Requires the lock."""
        if index not in self.router.up:
            return {}
        self._first_cause = self._first_cause or cause
        withdrawn = self.router.in_flight(index)
        for name in self._samples.keys() & withdrawn:
            self._samples[name].keep()
        lost = self.router.cell_down(index)
        if withdrawn:
            self.cells[index].abort(withdrawn)  # The cell may still be alive and working on them.
        failed = {name: f"{why}; last cause: {cause}" for name, why in lost.items()}
        if not self.router.up and not self.may_recover():
            return dict.fromkeys(self._samples, self._no_cells()) | failed
        return failed

    def give_up(self, index: int) -> None:
        """Reassign the requests held for cell `index`, which will not come back."""
        with self._lock:
            self.router.give_up(index)
        self.pump()

    def close(self) -> None:
        self._closed = True

    def _collect(self, cell: RolloutCell) -> None:
        while not self._closed and self.cells.get(cell.index) is cell:
            try:
                items = cell.collect(_POLL_S, _SILENT_S)
                for item in items:
                    if isinstance(item, CellFailed):
                        raise CellDead(f"server {cell.index}: {item.cause}")
                    self._arrived(cell, item)
                if items:
                    self.pump()
            except Exception as error:  # Without this thread, the cell's requests would never resolve.
                if not self._closed:
                    known = isinstance(error, CellDead)
                    self.cell_died(cell, str(error) if known else f"server {cell.index}: {error!r}")
                return

    def _arrived(self, cell: RolloutCell, item: GenerationOutput | TokenDelta) -> None:
        """Handle one result, ignoring duplicates and results from a cell that was declared dead."""
        with self._lock:
            if self.cells.get(cell.index) is not cell or self.router.cell_of(item.request_id) != cell.index:
                return
            if isinstance(item, TokenDelta):
                if self._keep_partial:
                    self._samples[item.request_id].arrived.append(item)
                return
            if not self.router.complete(item.request_id, cell.index):
                return
            sample = self._samples.pop(item.request_id)
        sample.output.set_result(replace(item, cell=cell.index))

    def _no_cells(self) -> str:
        return f"no server is left; first cause: {self._first_cause or 'none was ever up'}"
