"""The cache of the layers with a sliding window, which keeps only what is inside some request's window.

KV blocks remain the identity of tokens, for the other layers, the prefix cache and routing replay. A block's keys and
values in the windowed layers are a page from a smaller pool. A request holds the pages of its newest blocks. A page that
nobody holds stays with its block until it is needed, so a prefix hit may end wherever the window before it is complete.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable

import numpy as np

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.cache.cache_size import CacheSize

#: Admission reserves this fraction of the pages that running requests will need until their responses fill their windows.
_RESERVED_SHARE = 0.5
#: The kinds of idle pages, in the order of eviction. Other requests rarely begin with a part of a response. They branch
#: off where a prompt ends or leaves a cached prefix, and a conversation's next turn begins at its last window.
_UNNEEDED, _PROMPT, _BRANCH, _LAST_WINDOW = range(4)
#: The ratio of idle last-window pages to idle branch pages. The former would otherwise fill the pool as conversations
#: end.
_LAST_PER_BRANCH = 3


class WindowPages:
    """Allocates the pages of the sliding-window KV cache to KV blocks, and tracks which pages each request holds.

    Requests are identified by their slots.

    Attributes:
        page_of: [blocks + 1], each block's page, or the spare page if it has none.
        prefers_branches: Whether to keep more branch pages than last windows, because the template rewrites responses.
    """

    def __init__(self, size: CacheSize, config: EngineConfig) -> None:
        self._block_size = config.block_size_tokens
        #: The blocks that a request holds before that of its next token.
        self._behind = -(-size.window // self._block_size)
        self._spare = size.window_pages
        self.prefers_branches = False
        self.page_of = np.full(size.blocks + 1, self._spare, np.int32)
        self._block_of = np.full(size.window_pages, size.blocks)
        self._holders = np.zeros(size.window_pages, np.int32)
        #: The pages of each kind that nobody holds, oldest first.
        self._idle: list[OrderedDict[int, None]] = [OrderedDict() for _ in range(_LAST_WINDOW + 1)]
        self._idle[_UNNEEDED].update(dict.fromkeys(range(size.window_pages)))
        self._held: list[deque[int]] = [deque() for _ in range(config.max_requests)]
        #: For each slot, the columns of the block table whose pages it holds, and the full blocks of its prompt.
        self._firsts, self._ends, self._prompt_blocks = np.zeros((3, config.max_requests), np.int64)
        #: For each slot, the blocks that the prefix cache had at its start, and those that may be full by now.
        self._known, self._filled = np.zeros((2, config.max_requests), np.int64)
        self._lookahead = config.lookahead

    @property
    def available(self) -> int:
        """The number of pages that no request holds."""
        return sum(map(len, self._idle))

    def held(self) -> list[int]:
        """Return the pages that some request holds."""
        return np.flatnonzero(self._holders).tolist()

    def first_column(self, slot: int) -> int:
        """Return the block table column of the oldest block whose sliding-window page the request in `slot` holds."""
        return int(self._firsts[slot])

    def usable(self, blocks: list[int]) -> list[int]:
        """Return the longest prefix of these cached blocks that can be a cache hit: its last window has all its pages."""
        ends = np.arange(1, len(blocks) + 1)
        complete_from = np.maximum.accumulate(np.where(self.page_of[blocks] == self._spare, ends, 0))
        return blocks[: ends[complete_from <= (ends - self._behind).clip(min=0)].max(initial=0)]

    def to_start(self, matched: list[int], tokens: int) -> int:
        """Return how many available pages a new request needs, to compute `tokens` tokens after its `matched` blocks."""
        idle = np.count_nonzero(self._holders[self.page_of[matched[-self._behind :]]] == 0)
        return int(idle) + -(-tokens // self._block_size)

    def to_continue(self, slot: int, length: int) -> int:
        """Return how many more pages the running request in `slot` needs to reach `length` tokens."""
        return -(-length // self._block_size) - int(self._ends[slot])

    def reserve(self, slots: np.ndarray, tokens_left: np.ndarray, new_tokens: int) -> int:
        """Return how many pages admission must reserve for the growth of the running requests and of a new one.

        The new request may generate `new_tokens`. A request's prompt may be shared, so its need grows until its response
        fills the window.
        """
        generated = np.append(self._ends[slots] - 1 - self._prompt_blocks[slots], 0)
        growth = np.minimum(np.append(tokens_left, new_tokens) / self._block_size, self._behind - generated)
        return int(_RESERVED_SHARE * growth.clip(min=0).sum())

    def start(self, slot: int, matched: list[int], prompt_tokens: int, known: int = 0) -> None:
        """Start a request in `slot`, and hold the pages of the last window of its `matched` blocks, which must be `usable`.

        `known` is the number of its blocks in the prefix cache, with or without pages.
        """
        self._known[slot] = known
        self._filled[slot] = len(matched)
        self._firsts[slot] = max(0, len(matched) - self._behind)
        self._ends[slot] = len(matched)
        self._prompt_blocks[slot] = prompt_tokens // self._block_size
        for page in self.page_of[matched[-self._behind :]].tolist():
            self._hold(slot, page)

    def extend(self, slots: np.ndarray, table: np.ndarray, counts: np.ndarray) -> None:
        """Give pages to the blocks that the rows of `table` have gained. Each now has `counts` blocks."""
        for row in np.flatnonzero(counts > self._ends[slots]).tolist():
            slot = slots[row]
            for block in table[row, self._ends[slot] : counts[row]].tolist():
                if self.page_of[block] == self._spare:
                    page = self._least_needed()
                    self.page_of[self._block_of[page]] = self._spare
                    self.page_of[block] = page
                    self._block_of[page] = block
                self._hold(slot, int(self.page_of[block]))
            self._ends[slot] = counts[row]

    def slide(self, slots: np.ndarray, computed: np.ndarray) -> None:
        """Release the pages that have left these requests' sliding windows, now that they have `computed` tokens.

        A step that is already scheduled may still read those pages, because only later steps can overwrite them.
        """
        self._filled[slots] = (computed + self._lookahead) // self._block_size
        firsts = computed // self._block_size - self._behind
        for row in np.flatnonzero(firsts > self._firsts[slots]).tolist():
            slot = slots[row]
            for column in range(self._firsts[slot], firsts[row]):
                self._release(self._held[slot].popleft(), self._kind(slot, column))
            self._firsts[slot] = firsts[row]

    def remove(self, slots: Iterable[int]) -> None:
        """Release all sliding-window pages of the requests in `slots`."""
        for slot in slots:
            while held := self._held[slot]:
                is_full = self._firsts[slot] + len(held) <= self._filled[slot]
                self._release(held.pop(), _LAST_WINDOW if is_full else _UNNEEDED)

    def _kind(self, slot: int, column: int) -> int:
        """Return the eviction class of the page in block table `column` that has left a request's sliding window."""
        prompt = self._prompt_blocks[slot]
        if column >= prompt:
            return _UNNEEDED
        # A hit may end one block before the prompt, whose last tokens are computed again or rendered differently.
        at_branch = column >= prompt - self._behind - 1 or 0 < self._known[slot] - column <= self._behind
        return _BRANCH if at_branch else _PROMPT

    def _least_needed(self) -> int:
        unneeded, prompts, branches, last = self._idle
        ratio = 1 / _LAST_PER_BRANCH if self.prefers_branches else _LAST_PER_BRANCH
        return next(iter(unneeded or prompts or (last if len(last) > ratio * len(branches) else branches)))

    def _hold(self, slot: int, page: int) -> None:
        for idle in self._idle:
            idle.pop(page, None)
        self._holders[page] += 1
        self._held[slot].append(page)

    def _release(self, page: int, kind: int) -> None:
        self._holders[page] -= 1
        if not self._holders[page]:
            self._idle[kind][page] = None
