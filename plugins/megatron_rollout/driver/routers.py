"""Route requests to rollout cells (load balancing).

A router is single-threaded bookkeeping without I/O: each unfinished request is either queued or in flight on exactly
one cell.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Container, Iterable

from megatron_rollout.types import GenerationRequest

#: How many prompts are remembered for affinity.
_REMEMBERED_GROUPS = 8192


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
                lost[name] = f"request {name!r} was in flight when servers {cells} went down; it is not tried again"
                self._forget(name)
            else:
                self._queued.appendleft(request)
        return lost

    def give_up(self, cell: int) -> None:
        """Handle a cell that will not come back. There is nothing to do, as this router holds no requests for one cell."""

    def cell_of(self, request_id: str) -> int | None:
        return self._where.get(request_id)

    def in_flight(self, cell: int) -> list[str]:
        return list(self._in_flight[cell])

    def _load_changed(self, cell: int) -> None:
        """Add the cell's current load to the heap, and drop the stale entries once they dominate it."""
        heapq.heappush(self._least, (self.tokens[cell], cell))
        if len(self._least) > 4 * len(self.tokens):
            self._least[:] = sorted((self.tokens[index], index) for index in self.up)

    def _open(self, cell: int) -> bool:
        return cell in self.up and (self._max_in_flight is None or len(self._in_flight[cell]) < self._max_in_flight)

    def _with_its_group(self, request: GenerationRequest, least: int) -> int:
        if request.group is None:
            return least
        cell = self._groups.pop(request.group, least)
        if not self._open(cell) or self.tokens[cell] - self.tokens[least] > self._max_imbalance:
            cell = least
        self._groups[request.group] = cell  # It is now the last, so the least recently used group is evicted first.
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

    Matmul results depend on the composition of a batch, so a cell's sub-batch (`share` in this class) always runs as a
    whole. The caller must admit everything from one `take()` before the cell's next engine step. If a cell fails, its
    whole sub-batch runs again when the cell is back, and duplicate outputs are ignored. The interface is that of
    `Router`.
    """

    def __init__(self, cells: Iterable[int]) -> None:
        self.up = set(cells)
        self._shares: dict[int, list[dict[str, GenerationRequest]]] = {cell: [] for cell in sorted(self.up)}
        # The ids in each cell's running sub-batch.
        self._in_flight: dict[int, set[str]] = {cell: set() for cell in self.up}
        self._wanted: set[str] = set()  # Ids that still need an output.
        self._given_up: set[int] = set()
        self._where: dict[str, int] = {}  # The cell whose sub-batches contain each request.
        self._changed: set[int] = set()  # The cells that may be able to start a sub-batch.

    def submit(self, *requests: GenerationRequest) -> None:
        """Queue one batch; a request's position in the call decides its cell."""
        _reject_duplicates(requests, self._where)
        for offset, cell in enumerate(self._shares):
            if sub_batch := {request.request_id: request for request in requests[offset :: len(self._shares)]}:
                self._assign(self._runner_of(cell), sub_batch)
                self._wanted |= sub_batch.keys()

    def take(self) -> list[tuple[int, GenerationRequest]]:
        """Return the (cell, request) pairs of the next sub-batch of every cell that is up and idle."""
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
        """Ignore the outputs of these requests. They stay in their cell's sub-batch, so that other results do not change."""
        self._wanted.difference_update(request_ids)
        cells = {name: self._where[name] for name in request_ids if name in self._where}
        for name, cell in cells.items():
            self._in_flight[cell].discard(name)
        for cell in set(cells.values()):
            self._drop_finished_shares(cell)

    def cell_down(self, cell: int) -> dict[str, str]:
        """Stop routing to `cell`. Its running sub-batch is sent again when the cell is back."""
        self.up.discard(cell)
        self._in_flight[cell].clear()
        self._drop_finished_shares(cell)
        return {}

    def cell_up(self, cell: int) -> None:
        self.up.add(cell)
        self._given_up.discard(cell)
        self._changed.add(cell)

    def give_up(self, cell: int) -> None:
        """Permanently move the sub-batches of `cell` to the next remaining cell. Raise RuntimeError if there is none."""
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
        """Drop the cell's sub-batches that are not running and whose outputs are no longer needed."""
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
        """Return the cell that runs the sub-batches of `cell`: itself, or the next cell if it will never come back."""
        if cell not in self._given_up:
            return cell
        remaining = [index for index in self._shares if index not in self._given_up]
        if not remaining:
            raise RuntimeError(f"none of the servers {list(self._shares)} will restart; nothing can be generated")
        return next((index for index in remaining if index >= cell), remaining[0])


def _reject_duplicates(requests: Iterable[GenerationRequest], known: Container[str]) -> None:
    seen: set[str] = set()
    for request in requests:
        if request.request_id in known or request.request_id in seen:
            raise ValueError(f"request id {request.request_id!r} is already queued or in flight")
        seen.add(request.request_id)
