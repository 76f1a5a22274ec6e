"""Route requests to rollout cells (load balancing), and reassign the requests of a cell that fails.

A router is single-threaded bookkeeping without I/O: each unfinished request is either queued or in flight on exactly
one cell. The `Dispatcher` drives a router, with one thread per cell.
"""

from __future__ import annotations

import heapq
import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from megatron_rollout.driver.cell import CellDead, RolloutCell
from megatron_rollout.types import CellFailed, GenerationOutput, GenerationRequest, TokenDelta

logger = logging.getLogger(__name__)

#: How many prompts are remembered for affinity.
_REMEMBERED_GROUPS = 8192
#: The long-poll interval of `collect`, and the silence after which a leader counts as dead, in seconds.
_POLL_S, _SILENT_S = 2.0, 60.0


class Router:
    """Route each request to the cell with the fewest outstanding tokens, with prefix cache affinity.

    The load of a cell is the sum of `GenerationRequest.cost` over its requests. Ties go to the lowest index. Requests
    with the same `group` prefer the cell that already has their prompt. `up` holds the cells that accept requests.

    Args:
        cells: The cell indices. All of them start as up.
        max_imbalance_tokens: Affinity is ignored once a cell is this far ahead of the least loaded one.
        max_in_flight: Maximum requests per cell, or None. The rest stay queued, so a slow cell gets less of a batch.
        max_deaths: A request fails after this many cells died while running it, because it may be the cause.
    """

    def __init__(
        self,
        cells: Iterable[int],
        *,
        max_imbalance_tokens: int = 8192,
        max_in_flight: int | None = None,
        max_deaths: int = 5,
    ) -> None:
        self.up = set(cells)
        self.tokens = dict.fromkeys(self.up, 0)  # Outstanding tokens per cell.
        self._in_flight: dict[int, dict[str, GenerationRequest]] = {cell: {} for cell in self.up}
        self._queued: deque[GenerationRequest] = deque()
        self._where: dict[str, int | None] = {}  # The cell of each request, or None while it is queued.
        self._deaths: dict[str, list[int]] = {}
        self._groups: OrderedDict[str, int] = OrderedDict()
        self._max_imbalance = max_imbalance_tokens
        self._max_in_flight = max_in_flight
        self._max_deaths = max_deaths
        self._least = sorted((0, cell) for cell in self.up)  # A heap of (load, cell) that may hold stale entries.

    def submit(self, *requests: GenerationRequest) -> None:
        """Queue requests for `take`. If an id is already in use, raise ValueError and queue nothing."""
        _reject_duplicates(requests, self._where)
        self._where.update((request.request_id, None) for request in requests)
        self._queued.extend(requests)

    def take(self) -> list[tuple[int, GenerationRequest]]:
        """Return the (cell, request) pairs that can be sent now: retries first, then in submission order."""
        taken = []
        least = self._least
        while self._queued:
            while least and not (self._open(least[0][1]) and least[0][0] == self.tokens[least[0][1]]):
                heapq.heappop(least)  # The cell is full, or the heap entry is stale.
            if not least:
                break
            request = self._queued.popleft()
            cell = self._with_its_group(request, least[0][1])
            self._where[request.request_id] = cell
            self._in_flight[cell][request.request_id] = request
            self.tokens[cell] += request.cost
            self._load_changed(cell)
            taken.append((cell, request))
        return taken

    def complete(self, request_id: str, cell: int) -> bool:
        """Mark a request as finished. Return False if it is not in flight on `cell`, so its output must be ignored."""
        if request_id not in self._in_flight[cell]:
            return False
        self._forget(request_id)
        return True

    def withdraw(self, *request_ids: str) -> None:
        """Remove requests that the caller has canceled."""
        for name in request_ids:
            self._forget(name)
        self._queued = deque(request for request in self._queued if request.request_id in self._where)

    def cell_up(self, cell: int) -> None:
        self.up.add(cell)
        self._load_changed(cell)

    def cell_down(self, cell: int) -> dict[str, str]:
        """Stop routing to `cell` and requeue its requests. Return {request id: error} for those out of retries."""
        self.up.discard(cell)
        flying, self._in_flight[cell], self.tokens[cell] = self._in_flight[cell], {}, 0
        lost = {}
        for name, request in reversed(flying.items()):
            self._where[name] = None
            deaths = self._deaths.setdefault(name, [])
            deaths.append(cell)
            if len(deaths) >= self._max_deaths:
                cells = ", ".join(map(str, deaths))
                lost[name] = f"request {name!r} was in flight when cells {cells} went down; it is not tried again"
                self._forget(name)
            else:
                self._queued.appendleft(request)
        return lost

    def give_up(self, cell: int) -> None:
        """Do nothing, because this router never holds requests for a particular cell."""

    def cell_of(self, request_id: str) -> int | None:
        """Return the cell on which the request is in flight, or None."""
        return self._where.get(request_id)

    def in_flight(self, cell: int) -> list[str]:
        return list(self._in_flight[cell])

    def _load_changed(self, cell: int) -> None:
        """Add the cell's current load to the heap, and drop the stale entries once they dominate it."""
        heapq.heappush(self._least, (self.tokens[cell], cell))
        if len(self._least) > 4 * len(self.tokens):
            self._least[:] = sorted((self.tokens[one], one) for one in self.up)

    def _open(self, cell: int) -> bool:
        """Return whether `cell` can accept another request."""
        return cell in self.up and (self._max_in_flight is None or len(self._in_flight[cell]) < self._max_in_flight)

    def _with_its_group(self, request: GenerationRequest, least: int) -> int:
        if request.group is None:
            return least
        cell = self._groups.get(request.group, least)
        if not self._open(cell) or self.tokens[cell] - self.tokens[least] > self._max_imbalance:
            cell = least
        # Evict the least recently used group.
        self._groups[request.group] = cell
        self._groups.move_to_end(request.group)
        if len(self._groups) > _REMEMBERED_GROUPS:
            self._groups.popitem(last=False)
        return cell

    def _forget(self, request_id: str) -> None:
        if (cell := self._where.pop(request_id, None)) is not None:
            self.tokens[cell] -= self._in_flight[cell].pop(request_id).cost
            self._load_changed(cell)
        self._deaths.pop(request_id, None)


class StaticRouter:
    """The router for `--deterministic`: sample i of a batch belongs to cell i mod n, even while that cell is down.

    Matmul results depend on the composition of a batch, so a cell's *share* of a batch always runs as a whole. The
    caller must admit everything from one `take()` before the cell's next engine step. If a cell fails, its whole share
    runs again when the cell is back, and the duplicate outputs are ignored. The interface is that of `Router`.
    """

    def __init__(self, cells: Iterable[int]) -> None:
        self.up = set(cells)
        self._shares: dict[int, list[dict[str, GenerationRequest]]] = {cell: [] for cell in sorted(self.up)}
        self._in_flight: dict[int, set[str]] = {cell: set() for cell in self.up}  # Ids in each cell's running share.
        self._wanted: set[str] = set()  # Ids that still need an output.
        self._given_up: set[int] = set()
        self._where: dict[str, int] = {}  # The cell whose shares contain each request.
        self._changed: set[int] = set()  # The cells that may be able to start a share.

    def submit(self, *requests: GenerationRequest) -> None:
        """Queue one batch; a request's position in the call decides its cell."""
        _reject_duplicates(requests, self._where)
        for offset, cell in enumerate(self._shares):
            if mine := {request.request_id: request for request in requests[offset :: len(self._shares)]}:
                self._assign(self._runner_of(cell), mine)
                self._wanted |= mine.keys()

    def take(self) -> list[tuple[int, GenerationRequest]]:
        """Return the next share of every idle cell that is up."""
        taken = []
        changed, self._changed = self._changed, set()
        for cell in sorted(changed & self.up):
            if self._shares[cell] and not self._in_flight[cell]:
                share = self._shares[cell][0]
                self._in_flight[cell] = set(share)
                taken += [(cell, request) for request in share.values()]
        return taken

    def complete(self, request_id: str, cell: int) -> bool:
        if request_id not in self._in_flight[cell]:
            return False
        first = request_id in self._wanted
        self.withdraw(request_id)
        return first

    def withdraw(self, *request_ids: str) -> None:
        """Ignore the outputs of these requests. They stay in their share, to preserve its composition."""
        self._wanted.difference_update(request_ids)
        cells = {name: self._where[name] for name in request_ids if name in self._where}
        for name, cell in cells.items():
            self._in_flight[cell].discard(name)
        for cell in set(cells.values()):
            self._drop_finished_shares(cell)

    def cell_down(self, cell: int) -> dict[str, str]:
        """Requeue the share that is running on `cell`."""
        self.up.discard(cell)
        self._in_flight[cell].clear()
        self._drop_finished_shares(cell)
        return {}

    def cell_up(self, cell: int) -> None:
        self.up.add(cell)
        self._given_up.discard(cell)
        self._changed.add(cell)

    def give_up(self, cell: int) -> None:
        """Permanently reassign the shares of `cell` to the next remaining cell. Raise RuntimeError if there is none."""
        self.cell_down(cell)
        self._given_up.add(cell)
        while self._shares[cell]:
            self._assign(self._runner_of(cell), self._shares[cell].pop(0))

    def cell_of(self, request_id: str) -> int | None:
        cell = self._where.get(request_id)
        return cell if cell is not None and request_id in self._in_flight[cell] else None

    def in_flight(self, cell: int) -> list[str]:
        return list(self._in_flight[cell])

    def _assign(self, cell: int, share: dict[str, GenerationRequest]) -> None:
        self._shares[cell].append(share)
        self._where.update(dict.fromkeys(share, cell))
        self._changed.add(cell)

    def _drop_finished_shares(self, cell: int) -> None:
        """Drop the cell's shares that are not running and whose outputs are no longer needed."""
        kept = self._shares[cell][:1] if self._in_flight[cell] else []
        for share in self._shares[cell][len(kept) :]:
            if self._wanted.isdisjoint(share):
                for name in share:
                    del self._where[name]
            else:
                kept.append(share)
        self._shares[cell] = kept
        self._changed.add(cell)

    def _runner_of(self, cell: int) -> int:
        """Return the cell that runs the shares of `cell`."""
        if cell not in self._given_up:
            return cell
        left = [other for other in self._shares if other not in self._given_up]
        if not left:
            raise RuntimeError(f"all rollout cells {list(self._shares)} were given up; nothing can be generated")
        return next((other for other in left if other >= cell), left[0])


def _reject_duplicates(requests: Iterable[GenerationRequest], known: Container[str]) -> None:
    seen: set[str] = set()
    for request in requests:
        if request.request_id in known or request.request_id in seen:
            raise ValueError(f"request id {request.request_id!r} is already queued or in flight")
        seen.add(request.request_id)


# -- dispatcher --------------------------------------------------------------------------------------------------------


class NoCells(RuntimeError):
    """No rollout cell is left to generate; the message holds the first cause."""


@dataclass
class _Sample:
    """An unfinished request, its future, and the token deltas received since it was last sent."""

    request: GenerationRequest
    output: Future[GenerationOutput] = field(default_factory=Future)
    arrived: list[TokenDelta] = field(default_factory=list)
    on_delta: Callable[[TokenDelta], None] | None = None

    def __post_init__(self) -> None:
        self.output.set_running_or_notify_cancel()  # Prevent cancellation, so that `set_result` always succeeds.

    def keep(self) -> None:
        """Fold the received tokens into the request, so that it resumes after them."""
        if self.arrived:
            self.request = replace(
                self.request,
                output_ids=(*self.request.output_ids, *(token for d in self.arrived for token in d.output_ids)),
                logprobs=(*self.request.logprobs, *(logprob for d in self.arrived for logprob in d.logprobs)),
                weight_versions=self.arrived[-1].weight_versions,
            )
            self.arrived = []


class Dispatcher:
    """Send requests to cells as a router decides, and collect their outputs.

    Args:
        cells: The running cells.
        router: The routing policy.
        on_cell_down: Called with (index, cause) once per death, after the cell's requests have been reassigned. It runs
            in the thread that detected the death.
        may_recover: Returns whether a dead cell may come back. If not, losing the last cell fails all requests.
        keep_partial: Resume reassigned requests from their last received token. Ignored with a `StaticRouter`.
    """

    def __init__(
        self,
        cells: Iterable[RolloutCell],
        router: Router | StaticRouter,
        *,
        on_cell_down: Callable[[int, str], None] = lambda index, cause: None,
        may_recover: Callable[[], bool] = lambda: False,
        keep_partial: bool = False,
    ) -> None:
        self.router = router
        self.cells: dict[int, RolloutCell] = {}
        self.may_recover = may_recover
        self.answer_timeout_s = _SILENT_S
        self._first_cause = ""
        self.on_cell_down = on_cell_down
        self._keep_partial = keep_partial and isinstance(router, Router)
        self._lock = threading.RLock()
        self._samples: dict[str, _Sample] = {}
        self._closed = False
        for cell in cells:
            self.attach(cell)

    # -- requests -------------------------------------------------------------------------------------------------

    def submit(
        self, requests: Sequence[GenerationRequest], on_delta: Callable[[TokenDelta], None] | None = None
    ) -> list[Future[GenerationOutput]]:
        """Queue requests and return their futures, which always resolve to an output. Callbacks must not block.

        Raises:
            NoCells: No cell is up, and none may come back.
        """
        samples = [_Sample(request, on_delta=on_delta) for request in requests]
        with self._lock:
            if not self.router.up and not self.may_recover():
                raise NoCells(self._no_cells())
            self.router.submit(*requests)
            self._samples.update((sample.request.request_id, sample) for sample in samples)
        self.pump()
        return [sample.output for sample in samples]

    def pump(self) -> None:
        """Send all requests that the router can assign now."""
        with self._lock:
            by_cell: dict[int, list[GenerationRequest]] = {}
            for cell, request in self.router.take():
                sample = self._samples.get(request.request_id)  # None if aborted but still part of a share.
                by_cell.setdefault(cell, []).append(sample.request if sample else request)
            for cell, requests in by_cell.items():
                streamed = any((one := self._samples.get(r.request_id)) and one.on_delta for r in requests)
                self.cells[cell].submit(requests, stream=self._keep_partial or streamed)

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
        """Abort all queued and running requests."""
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
                self.router.give_up(cell.index)  # Otherwise its shares would wait forever.
        self._end(failed, "error", cell.index)
        self.pump()
        self.on_cell_down(cell.index, cause)

    def _take_down(self, index: int, cause: str) -> dict[str, str]:
        """Mark a cell as down, and return {id: error} for requests that cannot be retried. Requires the lock."""
        if index not in self.router.up:
            return {}
        logger.warning("rollout cell %d is down: %s", index, cause)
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
                items = cell.collect(_POLL_S, self.answer_timeout_s)
                for item in items:
                    if isinstance(item, CellFailed):
                        raise CellDead(f"rollout cell {cell.index}: {item.cause}")
                    self._arrived(cell, item)
                if items:
                    self.pump()
            except Exception as error:  # Without this thread, the cell's requests would never resolve.
                if not self._closed:
                    known = isinstance(error, CellDead)
                    self.cell_died(cell, str(error) if known else f"rollout cell {cell.index}: {error!r}")
                return

    def _arrived(self, cell: RolloutCell, item: GenerationOutput | TokenDelta) -> None:
        """Handle one result, ignoring duplicates and results from a cell that was declared dead."""
        with self._lock:
            if self.cells.get(cell.index) is not cell or self.router.cell_of(item.request_id) != cell.index:
                return
            if isinstance(item, TokenDelta):
                sample = self._samples[item.request_id]
                if self._keep_partial or sample.on_delta:
                    sample.arrived.append(item)
                if sample.on_delta:
                    sample.on_delta(item)
                return
            if not self.router.complete(item.request_id, cell.index):
                return
            sample = self._samples.pop(item.request_id)
        sample.output.set_result(replace(item, cell=cell.index))

    def _no_cells(self) -> str:
        return f"no rollout cell is left; first cause: {self._first_cause or 'none was ever up'}"
