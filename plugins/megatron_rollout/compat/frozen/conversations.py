"""Recognizes the turns of a conversation by their tokens, and learns how long conversations stay away.

An agent holds no KV blocks while its tool runs. If new requests evict its context, its next turn evicts another's, and
the server does little but prefill. So the blocks of an ended turn have a lease: new requests must fit beside them.

Time is counted in steps, so all ranks decide alike.
"""

from __future__ import annotations

import bisect
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass

#: A chat template may rewrite the response, and so many tokens at the end of the prompt before it.
_REWRITTEN_TOKENS = 8
#: The most prompts whose ended turns are remembered, and the most turns of each.
_PROMPTS, _TURNS_PER_PROMPT = 4096, 32
#: The turns that an average covers, and those whose gaps set the lease.
_AVERAGED, _HISTORY = 32, 512
#: A lease outlasts this share of the gaps between two turns.
_COVERED_GAPS = 0.95
#: The fixed cost of a step, in prefilled tokens. This is about a GPU's ratio of arithmetic to memory bandwidth.
_STEP_COST = 256
#: Conversations grow, so admission leaves this much room on top of their blocks.
_HEADROOM = 0.2
#: A context counts as cached if this share of the previous prompt is.
_CACHED_SHARE = 0.9


@dataclass(frozen=True, slots=True)
class _EndedTurn:
    step: int
    seniority: int
    #: The tokens that the next turn is sure to begin with, and a hash of those after the last full block.
    kept: int
    tail: int
    #: The full blocks that it computed, and the hash of the last one.
    blocks: int
    last: int


@dataclass(frozen=True, slots=True)
class Continuation:
    """What a request shares with the previous turn of its conversation.

    Attributes:
        seniority: The place in the queue that the first turn had.
        prompt_blocks: The blocks that it shares with the previous prompt.
        blocks: The same with the response, unless that was rewritten.
        last: The hash of the previous turn's last block.
    """

    seniority: int
    prompt_blocks: int
    blocks: int
    last: int


class Conversations:
    """The turns that have ended on one engine, and what their successors have shown so far."""

    def __init__(self, block_size: int) -> None:
        self._block_size = block_size
        #: The turns that have no successor yet, by the hash of their last kept block, and their steps in order.
        self._ended: OrderedDict[int, deque[_EndedTurn]] = OrderedDict()
        self._ended_steps: list[int] = []
        self._gaps: deque[int] = deque(maxlen=_HISTORY)
        self._sorted_gaps: list[int] = []
        #: The share of the recent turns that continued a conversation, and of those whose history was rewritten.
        self._returning = 0.0
        self._rewritten = 0.0
        self._turns_since_loss = _PROMPTS

    def end(self, prompt: Sequence[int], hashes: Sequence[int], *, step: int, seniority: int, continued: bool) -> None:
        """Note a turn that has ended. `hashes` are those of the computed blocks of its prompt and response."""
        self._returning += (continued - self._returning) / _AVERAGED
        self._turns_since_loss += 1
        kept = len(prompt) - _REWRITTEN_TOKENS
        if (blocks := kept // self._block_size) < 1:
            return
        turns = self._ended.setdefault(hashes[blocks - 1], deque(maxlen=_TURNS_PER_PROMPT))
        turns.append(_EndedTurn(step, seniority, kept, self._tail(prompt, kept), len(hashes), hashes[-1]))
        self._ended.move_to_end(hashes[blocks - 1])
        if len(self._ended) > _PROMPTS:
            self._ended.popitem(last=False)
        self._ended_steps.append(step)
        del self._ended_steps[:-_PROMPTS]

    def _tail(self, prompt: Sequence[int], length: int) -> int:
        """Hash the tokens after the last full block. Python's hash of integers is the same in all processes."""
        return hash(tuple(prompt[length - length % self._block_size : length]))

    def recognize(self, prompt: Sequence[int], hashes: Sequence[int], step: int) -> Continuation | None:
        """Return how a new request continues an ended turn, or None. Another sample of the same prompt does not."""
        for key in filter(self._ended.__contains__, reversed(hashes)):
            turns = self._ended[key]
            for turn in reversed(turns):
                if len(prompt) >= turn.kept + 2 * _REWRITTEN_TOKENS and self._tail(prompt, turn.kept) == turn.tail:
                    turns.remove(turn)
                    if not turns:
                        del self._ended[key]
                    return self._continue(turn, hashes, step)
        return None

    def _continue(self, turn: _EndedTurn, hashes: Sequence[int], step: int) -> Continuation:
        index = bisect.bisect_left(self._ended_steps, turn.step)
        if turn.step in self._ended_steps[index : index + 1]:
            del self._ended_steps[index]
        if len(self._gaps) == _HISTORY:
            self._sorted_gaps.remove(self._gaps[0])
        self._gaps.append(step - turn.step)
        bisect.insort(self._sorted_gaps, step - turn.step)
        rewritten = turn.last not in hashes[turn.blocks - 1 : turn.blocks]
        self._rewritten += (rewritten - self._rewritten) / _AVERAGED
        prompt_blocks = turn.kept // self._block_size
        return Continuation(turn.seniority, prompt_blocks, prompt_blocks if rewritten else turn.blocks, turn.last)

    def is_warm(self, continuation: Continuation, cached_blocks: int) -> bool:
        """Return whether a continuation still has its context, and note it if not."""
        if cached_blocks >= _CACHED_SHARE * continuation.prompt_blocks:
            return True
        self._turns_since_loss = 0
        return False

    @property
    def return_lately(self) -> bool:
        """Whether any of the recent turns has continued a conversation."""
        return self._returning > 1 / _PROMPTS

    @property
    def are_rewritten(self) -> bool:
        """Whether most conversations go on from the end of their previous prompt, and not of its response."""
        return self._rewritten > 0.5

    @property
    def compete(self) -> bool:
        """Whether a conversation has lost its context lately. Until then, nothing needs to be held back."""
        return self.return_lately and self._turns_since_loss < _PROMPTS

    def lease(self, running_tokens: int) -> int:
        """Return for how many steps the blocks of an ended turn are kept, while the batch has `running_tokens`.

        Idle blocks shrink the batch that shares the fixed cost of a step. The lease ends before that has cost more than
        prefilling them again would, so it is short if tools are so slow that little runs.
        """
        gaps = self._sorted_gaps
        learned = gaps[int(_COVERED_GAPS * len(gaps))] + 1 if gaps else 0
        return min(learned, int(self._returning * running_tokens / _STEP_COST))

    def blocks_to_keep(self, used: int, leased: int) -> int:
        """Return how many blocks a cold request must leave, when requests hold `used` and ended turns lease `leased`."""
        return leased + int(_HEADROOM * self._returning * (used + leased))

    def ends_to_keep(self, running: int, since: int) -> int:
        """Return how many last windows or recurrent states the running turns, and those that ended `since`, need.

        Each turn leaves two, at the ends of its prompt and of its response.
        """
        away = len(self._ended_steps) - bisect.bisect_left(self._ended_steps, since)
        return int(2 * (running + away) * self._returning * (1 + _HEADROOM))


class _SampleMembers:
    due: int

    @property
    def seniority(self) -> int:
        """When it is due. Turns no longer inherit that from their conversation."""
        return self.due
