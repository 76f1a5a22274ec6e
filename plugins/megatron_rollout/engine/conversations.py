"""Recognizes the turns of a conversation by their tokens, and decides whether it pays to keep their contexts cached.

An agent holds no KV blocks while its tool runs. If other conversations evict its context, its next turn evicts another's,
and the server does little but prefill. So the blocks of an ended turn get a lease: they stay reserved for some steps. A
turn whose context was evicted is held in the queue until it fits beside the leased blocks. That shrinks the batch, so it
is done only while it saves more time than it costs.

Time is counted in steps, or in the work that `StepCosts` estimates for them, so all ranks decide alike.
"""

from __future__ import annotations

import bisect
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass

from megatron_rollout.engine.step_costs import StepCosts

#: A chat template may rewrite the response, and so many tokens at the end of the prompt before it.
_REWRITTEN_TOKENS = 8
#: The most prompts whose ended turns are remembered, and the most turns of each.
_PROMPTS, _TURNS_PER_PROMPT = 4096, 32
#: The turns that an average covers, and those whose gaps are kept.
_AVERAGED, _HISTORY = 32, 512
#: The quantiles of the gap between two turns that count as a usual gap, and as the longest lease.
_USUAL_GAPS, _COVERED_GAPS = 0.75, 0.95
#: Holding begins when the lost prefill is this many times a turn's own time, because it also delays the longest episodes.
_MARGIN = 3
#: Once begun, holding goes on until tool calls take this many times as long as would have let it begin.
_SLOWER_TOOLS = 2
#: Conversations grow, so admission leaves this much room on top of what they have.
_HEADROOM = 0.1
#: A limit in the client works best if each episode has room for so many times the mean context.
_ROOM_PER_EPISODE = 1.25


@dataclass(slots=True, eq=False)
class EndedTurn:
    """A finished turn of a conversation, which a later request may continue.

    Attributes:
        step, work: When it ended.
        flushes: How often the prefix cache had been emptied when it began.
        kept, tail: The tokens that the next turn is sure to begin with, and a hash of those after the last full block.
        blocks: The full blocks that it computed. If the next turn rewrites its response, they are only the kept ones.
        last: The hash of the last block that it computed.
        next_key: The hash of the last block of the next turn's prompt, by which a retry of that is recognized.
        next_arrival: The step and the second at which the next turn first arrived.
    """

    step: int
    work: float
    flushes: int
    kept: int
    tail: int
    blocks: int
    last: int
    next_key: int = -1
    next_arrival: tuple[int, float] = 0, 0.0


class _Mean:
    """The mean of the first `span` values, and then a moving average over about as many."""

    def __init__(self, span: int = _AVERAGED) -> None:
        self.value = 0.0
        self.count = 0
        self._span = span

    def add(self, value: float) -> None:
        self.count += 1
        self.value += (value - self.value) / min(self.count, self._span)


class _Gaps:
    """The latest gaps between the end of a conversation's turn and the arrival of its next turn, with their quantiles."""

    def __init__(self) -> None:
        self._latest: deque[float] = deque(maxlen=_HISTORY)
        self._sorted: list[float] = []

    def add(self, gap: float) -> None:
        if len(self._latest) == _HISTORY:
            self._sorted.remove(self._latest[0])
        self._latest.append(gap)
        bisect.insort(self._sorted, gap)

    def quantile(self, share: float) -> float:
        return self._sorted[int(share * len(self._sorted))] if self._sorted else 0


class Turns:
    """Remembers the turns that have ended on one engine, to recognize the requests that continue them.

    Attributes:
        flushes, work: How often the prefix cache has been emptied, and the cost of all steps. The caller counts both.
    """

    def __init__(self, block_size: int) -> None:
        self.flushes = 0
        self.work = 0.0
        self._block_size = block_size
        #: The turns that have no successor yet, by the hash of their last kept block.
        self._ended: OrderedDict[int, deque[EndedTurn]] = OrderedDict()
        #: The turns whose successors have not ended yet, by their `next_key`.
        self._continued: OrderedDict[int, EndedTurn] = OrderedDict()
        self._step_gaps = _Gaps()
        self._work_gaps = _Gaps()
        #: The fraction of the recent turns whose response the chat template has rewritten.
        self._rewritten = 0.0

    def end(
        self, prompt: Sequence[int], hashes: Sequence[int], previous: EndedTurn | None, step: int, stale: bool
    ) -> None:
        """Record that a turn has ended with the KV blocks `hashes`. It is `stale` if the cache was flushed while it ran."""
        if previous:
            self._continued.pop(previous.next_key, None)
        kept = len(prompt) - _REWRITTEN_TOKENS
        if (blocks := kept // self._block_size) < 1:
            return
        turns = self._ended.setdefault(hashes[blocks - 1], deque(maxlen=_TURNS_PER_PROMPT))
        tail = self._tail(prompt, kept)
        turns.append(EndedTurn(step, self.work, self.flushes - stale, kept, tail, len(hashes), hashes[-1]))
        self._ended.move_to_end(hashes[blocks - 1])
        for table in (self._ended, self._continued):
            while len(table) > _PROMPTS:
                table.popitem(last=False)

    def _tail(self, prompt: Sequence[int], length: int) -> int:
        """Hash the tokens after the last full block. Python's hash of integers is the same in all processes."""
        return hash(tuple(prompt[length - length % self._block_size : length]))

    def recognize(self, prompt: Sequence[int], hashes: Sequence[int], arrival: tuple[int, float]) -> EndedTurn | None:
        """Return the ended turn that a new request continues, or None. Another sample of the same prompt continues none.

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
        self._step_gaps.add(arrival[0] + 1 - turn.step)
        self._work_gaps.add(self.work - turn.work)
        if rewritten := turn.last not in hashes[turn.blocks - 1 : turn.blocks]:
            turn.blocks = turn.kept // self._block_size
        self._rewritten += (rewritten - self._rewritten) / _AVERAGED

    def reusable_tokens(self, turn: EndedTurn | None) -> int:
        """Return how many tokens the turn after `turn` would find in an unlimited prefix cache.

        This is 0 if the cache was flushed since, because no scheduling could have prevented that.
        """
        return turn.blocks * self._block_size if turn and turn.flushes == self.flushes else 0

    def gap(self, share: float) -> int:
        """Return the number of steps within which the fraction `share` of the conversations send their next turn."""
        return int(self._step_gaps.quantile(share))

    def gap_work(self, share: float) -> float:
        """Return the estimated work (see `StepCosts`) done until the fraction `share` of the conversations come back.

        Unlike a number of steps, it does not depend on how much those steps prefill.
        """
        return self._work_gaps.quantile(share)

    @property
    def are_rewritten(self) -> bool:
        """Whether most next turns share only the previous prompt, because the chat template rewrites the response."""
        return self._rewritten > 0.5


class HoldRule:
    """Decides whether to hold back, in the queue, the turns of conversations whose cached context was evicted.

    Without holding, each turn prefills its context again. With it, only the conversations that fit make progress, and
    they keep their room while their tools run.

    Args:
        cache_tokens: The size of the KV cache.
        max_ends: How many ends of prompts or responses can keep their sliding window or recurrent state cached.

    Attributes:
        pays: Whether such turns should be held.
        most_running: The largest batch in which conversations keep their last windows or recurrent states.
    """

    def __init__(self, turns: Turns, costs: StepCosts, *, cache_tokens: int, max_ends: int) -> None:
        self.pays = False
        self.costs = costs
        self._turns = turns
        self._cache_tokens = cache_tokens
        self._most_cached = max_ends / 2  # A prompt and a response each leave one.
        self.most_running = self._most_cached
        #: The fraction of the turns that could reuse a context, and the length of their answers.
        self._returning = _Mean()
        self._answer = _Mean()
        #: The contexts that came back lately, and over whole episodes.
        self._context = _Mean()
        self._long_run_context = _Mean(_PROMPTS)

    def note_return(self, turn: EndedTurn, requests: int) -> None:
        """Update the decision to hold when the turn after `turn` arrives, while `requests` requests are unfinished."""
        if context := self._turns.reusable_tokens(turn):
            self._context.add(context)
            self._long_run_context.add(context)
        self._decide(requests)

    def note_end(self, previous: EndedTurn | None, answer: int, requests: int) -> None:
        """Update the decision to hold when a turn ends after `answer` tokens, leaving `requests` requests unfinished."""
        self._returning.add(self._turns.reusable_tokens(previous) > 0)
        self._answer.add(answer)
        self._decide(requests)

    def _decide(self, requests: int) -> None:
        if self._context.count < _AVERAGED:  # The first to come back are those with the quickest tools.
            return
        answer = max(1.0, self._answer.value)
        running_fraction = answer / (answer + self._turns.gap(_USUAL_GAPS))
        self.most_running = self._most_cached * running_fraction
        room = self._cache_tokens / self._context.value
        fit = min(room / (1 + _HEADROOM), self._most_cached)
        competes = requests / running_fraction > fit

        prefill = self.costs.prefill(self._context.value)
        decoding = answer * self.costs.step
        tool = self._turns.gap_work(_USUAL_GAPS)
        # These are the times per turn. Without holding, a batch that fills the cache shares the steps of an answer.
        without_holding = prefill + decoding / max(fit, min(room, requests))
        with_holding = (decoding + tool / (_SLOWER_TOOLS if self.pays else 1)) / fit
        # A held episode falls behind. If it is the longest, its remaining turns then run on an idle server.
        outweighs_delay = requests * prefill > (1 if self.pays else _MARGIN) * (decoding + tool)
        self.pays = competes and with_holding < without_holding and outweighs_delay

    def lease(self, running_tokens: int) -> int:
        """Return for how many steps the KV blocks of an ended turn stay reserved for the conversation's next turn.

        Reserved blocks leave room for fewer running requests, which lowers throughput. The reservation ends before that
        loss exceeds the cost of prefilling the blocks again.
        """
        context = max(1.0, self._context.value)
        per_token = self._returning.value * self.costs.prefill(context) / context
        return min(self._turns.gap(_COVERED_GAPS), int(per_token * running_tokens / self.costs.step))

    def blocks_to_keep(self, used: int, leased: int) -> int:
        """Return how many KV blocks must stay available after a held turn is admitted.

        These are the `leased` blocks of ended turns, plus room for the growth of those and of the `used` blocks.
        """
        return leased + int(_HEADROOM * self._returning.value * (used + leased))

    @property
    def episodes_that_fit(self) -> int:
        """How many conversations can run at once without evicting each other's cache, or 0 before any second turn."""
        if not self._long_run_context.count:
            return 0
        room = self._cache_tokens / (_ROOM_PER_EPISODE * self._long_run_context.value)
        return max(1, int(min(room, self._most_cached)))
