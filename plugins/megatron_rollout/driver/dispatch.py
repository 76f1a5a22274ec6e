"""Which rollout cell runs which sample, and what becomes of the samples of a cell that dies.

A router decides. It is pure and single-threaded, and knows all requests that are not finished: each is in one place,
held back or in flight on one cell. The `Dispatcher` drives it with one thread a cell.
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
#: Seconds in which a leader answers `collect` if it has nothing, and after which a silent one is dead.
_POLL_S, _SILENT_S = 2.0, 60.0


class Router:
    """Least outstanding tokens, with affinity for samples of one prompt.

    A request goes to the cell with the fewest outstanding tokens (`GenerationRequest.cost`, summed over what is in flight
    there; ties to the lowest index). Samples that share `request.group` follow the first of them, whose prompt is in that
    cell's prefix cache, as long as that cell is at most `max_imbalance_tokens` ahead of the least loaded.

    max_in_flight: requests a cell is given at once (None: all of them); the rest waits here, so that a slow cell takes
    less of a batch and not just longer. max_deaths: after so many cells went down under a request it is lost, since it
    may well be the cause. `up`: the cells that may be given requests, all of them at first.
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
        self.tokens = dict.fromkeys(self.up, 0)  # outstanding, of each cell
        self._flying: dict[int, dict[str, GenerationRequest]] = {cell: {} for cell in self.up}
        self._held: deque[GenerationRequest] = deque()
        self._where: dict[str, int | None] = {}  # of every request: its cell, None if it is held back
        self._deaths: dict[str, list[int]] = {}
        self._groups: OrderedDict[str, int] = OrderedDict()
        self._max_imbalance = max_imbalance_tokens
        self._max_in_flight = max_in_flight
        self._max_deaths = max_deaths

    def submit(self, *requests: GenerationRequest) -> None:
        """Queue requests for `take`. Raises ValueError, and queues nothing, for an id that is queued or in flight
        already."""
        _refuse_known(requests, self._where)
        self._where.update((request.request_id, None) for request in requests)
        self._held.extend(requests)

    def take(self) -> list[tuple[int, GenerationRequest]]:
        """(cell, request) of everything that may be sent now, in order of submission; what went down with a cell comes
        first."""
        taken = []
        least = [(self.tokens[cell], cell) for cell in self.up]
        heapq.heapify(least)
        while self._held:
            while least and not (self._open(least[0][1]) and least[0][0] == self.tokens[least[0][1]]):
                heapq.heappop(least)  # full, or an entry that is out of date
            if not least:
                break
            request = self._held.popleft()
            cell = self._with_its_group(request, least[0][1])
            self._where[request.request_id] = cell
            self._flying[cell][request.request_id] = request
            self.tokens[cell] += request.cost
            heapq.heappush(least, (self.tokens[cell], cell))
            taken.append((cell, request))
        return taken

    def complete(self, request_id: str, cell: int) -> bool:
        """The request ended on `cell`. False if it is not in flight there (any more): the answer is to be ignored."""
        if request_id not in self._flying[cell]:
            return False
        self._forget(request_id)
        return True

    def withdraw(self, *request_ids: str) -> None:
        """The caller does not want them any more."""
        for name in request_ids:
            self._forget(name)
        self._held = deque(request for request in self._held if request.request_id in self._where)

    def cell_up(self, cell: int) -> None:
        self.up.add(cell)

    def cell_down(self, cell: int) -> dict[str, str]:
        """Nothing more to `cell`; what it had in flight goes back to the head of the queue. Returns {request id: why} of
        what is lost instead."""
        self.up.discard(cell)
        flying, self._flying[cell], self.tokens[cell] = self._flying[cell], {}, 0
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
                self._held.appendleft(request)
        return lost

    def give_up(self, cell: int) -> None:
        """`cell` will not come back. Nothing waits for it here."""

    def cell_of(self, request_id: str) -> int | None:
        """Where it is in flight."""
        return self._where.get(request_id)

    def in_flight(self, cell: int) -> list[str]:
        return list(self._flying[cell])

    def _open(self, cell: int) -> bool:
        """Whether it takes another request now."""
        return cell in self.up and (self._max_in_flight is None or len(self._flying[cell]) < self._max_in_flight)

    def _with_its_group(self, request: GenerationRequest, least: int) -> int:
        if request.group is None:
            return least
        cell = self._groups.get(request.group, least)
        if not self._open(cell) or self.tokens[cell] - self.tokens[least] > self._max_imbalance:
            cell = least
        # In order of use: the prompt asked for least recently is the first to be forgotten.
        self._groups[request.group] = cell
        self._groups.move_to_end(request.group)
        if len(self._groups) > _REMEMBERED_GROUPS:
            self._groups.popitem(last=False)
        return cell

    def _forget(self, request_id: str) -> None:
        if (cell := self._where.pop(request_id, None)) is not None:
            self.tokens[cell] -= self._flying[cell].pop(request_id).cost
        self._deaths.pop(request_id, None)


class StaticRouter:
    """Fixed assignment for `--deterministic`: sample i of a batch belongs to configured cell i mod n, alive or not.

    Matrix products depend on the composition of an engine's batch, so a *share* (all of one batch's samples of one
    cell) is only ever run as a whole: the caller admits everything that one `take()` hands out for a cell before that
    cell's next engine step. When a cell goes down its whole share is held, samples that had finished included (the second
    answer is ignored, it holds the same bits), until the same cell is up again. The methods are those of `Router`.
    """

    def __init__(self, cells: Iterable[int]) -> None:
        self.up = set(cells)
        self._shares: dict[int, list[dict[str, GenerationRequest]]] = {cell: [] for cell in sorted(self.up)}
        self._flying: dict[int, set[str]] = {cell: set() for cell in self.up}  # of a cell's first share, if that runs
        self._wanted: set[str] = set()  # those that nobody has an answer to
        self._given_up: set[int] = set()

    def submit(self, *requests: GenerationRequest) -> None:
        """Queue one batch; a request's position in the call decides its cell."""
        _refuse_known(requests, {name for shares in self._shares.values() for share in shares for name in share})
        for offset, cell in enumerate(self._shares):
            if mine := {request.request_id: request for request in requests[offset :: len(self._shares)]}:
                self._shares[self._host_of(cell)].append(mine)
                self._wanted |= mine.keys()

    def take(self) -> list[tuple[int, GenerationRequest]]:
        """All requests of the next share of every cell that is up and runs none."""
        taken = []
        for cell in self.up:
            if self._shares[cell] and not self._flying[cell]:
                share = self._shares[cell][0]
                self._flying[cell] = set(share)
                taken += [(cell, request) for request in share.values()]
        return taken

    def complete(self, request_id: str, cell: int) -> bool:
        if request_id not in self._flying[cell]:
            return False
        first = request_id in self._wanted
        self.withdraw(request_id)
        return first

    def withdraw(self, *request_ids: str) -> None:
        """A held share keeps the samples, so that its composition stays; their answers are ignored."""
        self._wanted.difference_update(request_ids)
        for cell, shares in self._shares.items():
            self._flying[cell].difference_update(request_ids)
            running = shares[:1] if self._flying[cell] else []
            shares[:] = running + [share for share in shares[len(running) :] if not self._wanted.isdisjoint(share)]

    def cell_down(self, cell: int) -> dict[str, str]:
        """Hold the share that runs on `cell`."""
        self.up.discard(cell)
        self._flying[cell].clear()
        self.withdraw()  # the share itself, if all of it was answered or is not wanted any more
        return {}

    def cell_up(self, cell: int) -> None:
        self.up.add(cell)
        self._given_up.discard(cell)

    def give_up(self, cell: int) -> None:
        """`cell` will not come back: its shares, now and later, go to the next index that was not given up, to run after
        that cell's own. Raises RuntimeError if no cell is left."""
        self.cell_down(cell)
        self._given_up.add(cell)
        while self._shares[cell]:
            self._shares[self._host_of(cell)].append(self._shares[cell].pop(0))

    def cell_of(self, request_id: str) -> int | None:
        return next((cell for cell, flying in self._flying.items() if request_id in flying), None)

    def in_flight(self, cell: int) -> list[str]:
        return list(self._flying[cell])

    def _host_of(self, cell: int) -> int:
        """Who runs what belongs to `cell`."""
        left = [other for other in self._shares if other not in self._given_up]
        if not left:
            raise RuntimeError(f"all rollout cells {list(self._shares)} were given up; nothing can be generated")
        return next((other for other in left if other >= cell), left[0])


def _refuse_known(requests: Iterable[GenerationRequest], known: Container[str]) -> None:
    seen: set[str] = set()
    for request in requests:
        if request.request_id in known or request.request_id in seen:
            raise ValueError(f"request id {request.request_id!r} is already queued or in flight")
        seen.add(request.request_id)


# -- threads ----------------------------------------------------------------------------------------------------------


class NoCells(RuntimeError):
    """No rollout cell is left to generate; the message holds the first cause."""


@dataclass
class _Sample:
    """Somebody waits for `output`. arrived: tokens of `request` since it was handed out."""

    request: GenerationRequest
    output: Future[GenerationOutput] = field(default_factory=Future)
    arrived: list[TokenDelta] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.output.set_running_or_notify_cancel()  # it always gets its output: who waits cannot cancel it

    def keep(self) -> None:
        """Let the request go on from what has arrived."""
        if self.arrived:
            self.request = replace(
                self.request,
                output_ids=(*self.request.output_ids, *(token for d in self.arrived for token in d.output_ids)),
                logprobs=(*self.request.logprobs, *(logprob for d in self.arrived for logprob in d.logprobs)),
                weight_versions=self.arrived[-1].weight_versions,
            )
            self.arrived = []


class Dispatcher:
    """Runs requests on `cells` as `router` decides.

    on_cell_down(index, cause) is called once a death, from the thread that found it, after the cell's requests were handed
    out again. may_recover: whether a cell may come back; if not, and no cell is left, everything outstanding fails.
    keep_partial: what a cell dies of goes on elsewhere from the tokens that had arrived, instead of from its prompt (not
    with a `StaticRouter`).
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
        self._first_cause = ""
        self.on_cell_down = on_cell_down
        self._keep_partial = keep_partial and isinstance(router, Router)
        self._lock = threading.RLock()
        self._samples: dict[str, _Sample] = {}
        self._closed = False
        for cell in cells:
            self.attach(cell)

    # -- requests -------------------------------------------------------------------------------------------------

    def submit(self, requests: Sequence[GenerationRequest]) -> list[Future[GenerationOutput]]:
        """Queue samples. Whatever happens, the future of each gets an output, from a thread whose callbacks must not block.
        Raises NoCells."""
        samples = [_Sample(request) for request in requests]
        with self._lock:
            if not self.router.up and not self.may_recover():
                raise NoCells(self._no_cells())
            self.router.submit(*requests)
            self._samples.update((sample.request.request_id, sample) for sample in samples)
        self.pump()
        return [sample.output for sample in samples]

    def pump(self) -> None:
        """Send everything that the router hands out now."""
        with self._lock:
            by_cell: dict[int, list[GenerationRequest]] = {}
            for cell, request in self.router.take():
                sample = self._samples.get(request.request_id)  # none: it was aborted, but is still part of its share
                by_cell.setdefault(cell, []).append(sample.request if sample else request)
            for cell, requests in by_cell.items():
                self.cells[cell].submit(requests, stream=self._keep_partial)

    def abort(self, request_ids: Iterable[str]) -> None:
        """End samples wherever they are. Those in flight come back as "abort"; those held here do so at once."""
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
        """End every sample, held or in flight."""
        self.abort(list(self._samples))

    def fail_all(self, reason: str) -> None:
        self._end(dict.fromkeys(list(self._samples), reason), "error")

    def _end(self, reasons: Mapping[str, str], finish_reason: str, cell: int | None = None) -> None:
        """Samples {id: error} are what has come of them so far.

        Without the lock: those who are told may wait for one that another thread holds while it calls us.
        """
        with self._lock:
            self.router.withdraw(*reasons)
            ended = [(self._samples.pop(name), error) for name, error in reasons.items() if name in self._samples]
        for sample, error in ended:
            sample.output.set_result(sample.request.ended(finish_reason, error=error or None, cell=cell))

    # -- cells ----------------------------------------------------------------------------------------------------

    def attach(self, cell: RolloutCell) -> None:
        """Take a (re)started cell in; it gets requests once `cell_up` is called."""
        with self._lock:
            self.cells[cell.index] = cell
        threading.Thread(target=self._collect, args=(cell,), name=f"collect-{cell.index}", daemon=True).start()

    def cell_up(self, index: int) -> None:
        """It holds the current weights and gets requests. Does nothing if it died meanwhile."""
        with self._lock:
            if index in self.cells:
                self.router.cell_up(index)
        self.pump()

    def cell_down(self, index: int, cause: str) -> None:
        """Nothing more to this cell; what it had in flight goes elsewhere."""
        with self._lock:
            failed = self._take_down(index, cause)
        self._end(failed, "error", index)
        self.pump()

    def cell_died(self, cell: RolloutCell, cause: str) -> None:
        """Its processes are gone: nothing more to it, and its late answers are not taken, until a replacement is
        attached."""
        with self._lock:
            if self.cells.get(cell.index) is not cell:
                return
            failed = self._take_down(cell.index, cause)
            del self.cells[cell.index]
            if self.router.up and not self.may_recover():
                self.router.give_up(cell.index)  # what is kept for it would wait for ever
        self._end(failed, "error", cell.index)
        self.pump()
        self.on_cell_down(cell.index, cause)

    def _take_down(self, index: int, cause: str) -> dict[str, str]:
        """{request id: why} of what can go nowhere now. With the lock held."""
        if index not in self.router.up:
            return {}
        logger.warning("rollout cell %d is down: %s", index, cause)
        self._first_cause = self._first_cause or cause
        withdrawn = self.router.in_flight(index)
        for name in self._samples.keys() & withdrawn:
            self._samples[name].keep()
        lost = self.router.cell_down(index)
        if withdrawn:
            self.cells[index].abort(withdrawn)  # if it still lives, it need not finish them
        failed = {name: f"{why}; last cause: {cause}" for name, why in lost.items()}
        if not self.router.up and not self.may_recover():
            return dict.fromkeys(self._samples, self._no_cells()) | failed
        return failed

    def give_up(self, index: int) -> None:
        """Cell `index` will not come back; others will run what is kept for it."""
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
                        raise CellDead(f"rollout cell {cell.index}: {item.cause}")
                    self._arrived(cell, item)
                if items:
                    self.pump()
            except Exception as error:  # whatever it was: nobody would hear of this cell's samples any more
                if not self._closed:
                    known = isinstance(error, CellDead)
                    self.cell_died(cell, str(error) if known else f"rollout cell {cell.index}: {error!r}")
                return

    def _arrived(self, cell: RolloutCell, item: GenerationOutput | TokenDelta) -> None:
        """Ignores a cell that was declared dead, and the same answer twice."""
        with self._lock:
            if self.cells.get(cell.index) is not cell or self.router.cell_of(item.request_id) != cell.index:
                return
            if isinstance(item, TokenDelta):
                self._samples[item.request_id].arrived.append(item)
                return
            if not self.router.complete(item.request_id, cell.index):
                return
            sample = self._samples.pop(item.request_id)
        sample.output.set_result(replace(item, cell=cell.index))

    def _no_cells(self) -> str:
        return f"no rollout cell is left; first cause: {self._first_cause or 'none was ever up'}"
