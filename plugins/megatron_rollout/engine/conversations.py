"""Recognizes the turns of a conversation by their tokens, and decides whether it pays to keep their contexts cached.

An agent holds no KV blocks while its tool runs. If other conversations evict its context, its next turn evicts another's,
and the server does little but prefill. So the blocks of an ended turn get a lease, and a conversation that has lost its
context must fit beside them. That shrinks the batch, so it is done only while it saves more time than it costs.
"""

from __future__ import annotations

import bisect
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass

from megatron_rollout.device import on_gpu

#: A chat template may rewrite the response, and so many tokens at the end of the prompt before it.
_REWRITTEN_TOKENS = 8
#: The most prompts whose ended turns are remembered, and the most turns of each.
_PROMPTS, _TURNS_PER_PROMPT = 4096, 32
#: The turns that an average covers, and those whose gaps are kept.
_AVERAGED, _HISTORY = 32, 512
#: The shares of the gaps between two turns that are no longer than a usual one, and than a lease.
_USUAL_GAPS, _COVERED_GAPS = 0.75, 0.95
#: The fixed cost of a step, in prefilled tokens. This is about the device's ratio of arithmetic to memory bandwidth.
_GPU_STEP_COST, _CPU_STEP_COST = 256, 8
#: Holding begins when lost contexts cost so many times as much as it would, because it also delays the longest episodes.
_MARGIN = 4
#: Conversations grow, so admission leaves this much room on top of what they have.
_HEADROOM = 0.2


@dataclass(slots=True, eq=False)
class EndedTurn:
    """A turn that a later request may continue.

    Attributes:
        step: When it ended.
        flushes: How often the prefix cache had been emptied when it began.
        kept, tail: The tokens that the next turn is sure to begin with, and a hash of those after the last full block.
        blocks: The full blocks that it computed. If the next turn rewrites its response, they are only the kept ones.
        last: The hash of the last block that it computed.
        next_key: The hash of the last block of the next turn's prompt, by which a retry of that is recognized.
        next_arrival: The step and the second at which the next turn first arrived.
    """

    step: int
    flushes: int
    kept: int
    tail: int
    blocks: int
    last: int
    next_key: int = -1
    next_arrival: tuple[int, float] = 0, 0.0


class Turns:
    """The turns that have ended on one engine. The caller counts in `flushes` how often it empties the prefix cache."""

    def __init__(self, block_size: int) -> None:
        self.flushes = 0
        self._block_size = block_size
        #: The turns that have no successor yet, by the hash of their last kept block.
        self._ended: OrderedDict[int, deque[EndedTurn]] = OrderedDict()
        #: The turns whose successors have not ended yet, by their `next_key`.
        self._continued: OrderedDict[int, EndedTurn] = OrderedDict()
        self._gaps: deque[int] = deque(maxlen=_HISTORY)
        self._sorted_gaps: list[int] = []
        #: The share of the recent turns whose response was rewritten.
        self._rewritten = 0.0

    def end(
        self, prompt: Sequence[int], hashes: Sequence[int], previous: EndedTurn | None, step: int, stale: bool
    ) -> None:
        """Note that a turn has ended with the blocks `hashes`. It is `stale` if the cache was emptied while it ran."""
        if previous:
            self._continued.pop(previous.next_key, None)
        kept = len(prompt) - _REWRITTEN_TOKENS
        if (blocks := kept // self._block_size) < 1:
            return
        turns = self._ended.setdefault(hashes[blocks - 1], deque(maxlen=_TURNS_PER_PROMPT))
        turns.append(EndedTurn(step, self.flushes - stale, kept, self._tail(prompt, kept), len(hashes), hashes[-1]))
        self._ended.move_to_end(hashes[blocks - 1])
        for table in (self._ended, self._continued):
            while len(table) > _PROMPTS:
                table.popitem(last=False)

    def _tail(self, prompt: Sequence[int], length: int) -> int:
        """Hash the tokens after the last full block. Python's hash of integers is the same in all processes."""
        return hash(tuple(prompt[length - length % self._block_size : length]))

    def recognize(self, prompt: Sequence[int], hashes: Sequence[int], arrival: tuple[int, float]) -> EndedTurn | None:
        """Return the turn that a new request continues, or None. Another sample of the same prompt continues none.

        The retry of a request gets the same turn, even if it goes on from a partial response.
        """
        for key in reversed(hashes):
            if key in self._continued:
                return self._continued[key]
            for turn in reversed(self._ended.get(key, ())):
                if len(prompt) >= turn.kept + 2 * _REWRITTEN_TOKENS and self._tail(prompt, turn.kept) == turn.tail:
                    self._ended[key].remove(turn)
                    if not self._ended[key]:
                        del self._ended[key]
                    self._continue(turn, hashes, arrival)
                    return turn
        return None

    def _continue(self, turn: EndedTurn, hashes: Sequence[int], arrival: tuple[int, float]) -> None:
        turn.next_key = hashes[-1]
        turn.next_arrival = arrival
        self._continued[turn.next_key] = turn
        if len(self._gaps) == _HISTORY:
            self._sorted_gaps.remove(self._gaps[0])
        self._gaps.append(arrival[0] - turn.step)
        bisect.insort(self._sorted_gaps, self._gaps[-1])
        if rewritten := turn.last not in hashes[turn.blocks - 1 : turn.blocks]:
            turn.blocks = turn.kept // self._block_size
        self._rewritten += (rewritten - self._rewritten) / _AVERAGED

    def reusable_tokens(self, turn: EndedTurn | None) -> int:
        """Return what a cache without a limit would have for the turn after this one. No rule could prevent a flush."""
        return turn.blocks * self._block_size if turn and turn.flushes == self.flushes else 0

    def gap(self, share: float) -> int:
        """Return the steps within which this share of the conversations come back."""
        gaps = self._sorted_gaps
        return gaps[int(share * len(gaps))] + 1 if gaps else 0

    @property
    def are_rewritten(self) -> bool:
        """Whether most conversations go on from the end of their previous prompt, and not of its response."""
        return self._rewritten > 0.5


class HoldRule:
    """Weighs the prefill that holding saves against the smaller batch. `max_ends` is that of `PagedContext`.

    A conversation that stays cached takes one of the n places in the batch, for its answer and its tool call. That costs
    1 / n of each of these steps, and saves the prefill of one context.

    Attributes:
        pays: Whether conversations that have lost their contexts should be held.
        most_running: The largest batch in which conversations keep their last windows or recurrent states.
    """

    def __init__(self, turns: Turns, max_ends: int) -> None:
        self.pays = False
        self._most_cached = max_ends / 2 / (1 + _HEADROOM)  # A prompt and a response each leave one.
        self.most_running = self._most_cached
        self.step_cost = _GPU_STEP_COST if on_gpu() else _CPU_STEP_COST
        self._turns = turns
        #: Averages over the recent turns. The first is the share that could reuse a context, and the last two are n times
        #: the tokens that were reusable, and that were lost.
        self._returning = self._answer = self._reusable = self._lost = 0.0

    def weigh(self, answer: int, reusable: int, cached: int, rows: int, used: int) -> None:
        """Decide anew after a turn of `answer` tokens, in a batch of `rows` whose blocks have `used` tokens."""
        self._returning += (bool(reusable) - self._returning) / _AVERAGED
        self._answer += (answer - self._answer) / _AVERAGED
        cycle = self._answer + self._turns.gap(_USUAL_GAPS)
        self.most_running = self._most_cached * self._answer / cycle
        n = min(rows, self.most_running)
        self._reusable += (n * bool(reusable) * used / rows - self._reusable) / _AVERAGED  # Shared blocks count once.
        self._lost += (n * max(0, reusable - cached) - self._lost) / _AVERAGED
        saved = self._reusable if self.pays else self._lost / _MARGIN  # While it holds, little is lost.
        self.pays = saved > self.step_cost * cycle

    def lease(self, running_tokens: int) -> int:
        """Return for how many steps the blocks of an ended turn are kept, which is never longer than it pays."""
        return min(self._turns.gap(_COVERED_GAPS), int(self._returning * running_tokens / self.step_cost))

    def blocks_to_keep(self, used: int, leased: int) -> int:
        """Return how many blocks a held turn must leave, when requests have `used` and ended turns lease `leased`."""
        return leased + int(_HEADROOM * self._returning * (used + leased))
