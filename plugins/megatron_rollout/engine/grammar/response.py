"""Follows one response through its reasoning and its grammar, and says which tokens may come next. It needs no torch.

Like the parser of chat responses, it reads text, so a tag may be any number of tokens. A thought (a block of reasoning)
begins where the opening tag follows nothing but whitespace and earlier thoughts. The grammar applies to the text after
the last thought.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.types import SamplingParams

if TYPE_CHECKING:
    from llguidance import LLMatcher


class _Phase(enum.Enum):
    MAY_THINK = enum.auto()
    THINKING = enum.auto()
    ANSWERING = enum.auto()
    ENDED = enum.auto()


_FIRST_PHASE = {"none": _Phase.ANSWERING, "optional": _Phase.MAY_THINK, "open": _Phase.THINKING}
#: A rollback discards the matcher's cached mask, and computing that again costs as much as copying so many tokens.
_MAX_COPIED_TOKENS = 1000


class Position(NamedTuple):
    """A snapshot of a constrained response: its phase, its grammar's state and its length of reasoning.

    Attributes:
        state: The grammar's state. It is None without a grammar, and where only a thought can follow.
        length: The tokens of the response so far.
        matched: The tokens that a matcher has consumed in place, which can be taken back.
        tail: The text that may be the start of the next tag.
        thought: The tokens of reasoning so far.
    """

    phase: _Phase
    state: LLMatcher | None
    length: int
    matched: int
    tail: bytes
    thought: int


class ConstrainedResponse:
    """The grammar and reasoning state of one running sample. Its masks have one bit per token, lowest first.

    `advance` and `complete` run for every token of every constrained sample, so their common cases create no object.

    Attributes:
        grammar: The compiled grammar, which all responses with the same one share, or None.
        matcher: The matcher that gives the initial mask of the next token, or None if no grammar applies to that token.
        answer_matcher: The same once the answer has begun. Until it stops, its masks need no `complete`.
        error: Why the grammar has last failed, possibly after a draft token.
    """

    def __init__(self, params: SamplingParams, stop_ids: Collection[int], grammars: Grammars) -> None:
        self._stop_ids = stop_ids
        self._eos_token_ids = grammars.eos_token_ids
        self._budget = params.thinking_token_budget
        self.error = self._compile_error = ""
        try:
            compiled = grammars.check(params)
        except ValueError as error:  # It was evicted from the cache, and has failed the second time.
            self._compile_error = str(error)
            compiled = None
        self._vocabulary = grammars.vocabulary()
        self._close = self._vocabulary.tags.close.encode()
        self.grammar = compiled
        #: Whether the grammar applies only to the answer.
        self._waits = compiled is not None and not grammars.covers_thought(params)
        self._first_phase = _FIRST_PHASE[params.reasoning_state]
        self._can_roll_back = True
        self._replay([])

    def _replay(self, tokens: list[int]) -> None:
        """Start with a new matcher, and advance by these tokens."""
        self._start = self.grammar and self.grammar.deep_copy()
        self._tokens: list[int] = []
        self._matched, self._tail, self._thought = 0, b"", 0
        self._enter(self._first_phase, self._start)
        for token in tokens:
            self.advance(token)

    def _enter(self, phase: _Phase, state: LLMatcher | None) -> None:
        self._phase, self._state = phase, state
        self._may_think, self._is_thinking = phase is _Phase.MAY_THINK, phase is _Phase.THINKING
        self._is_answering = phase is _Phase.ANSWERING
        self.matcher = None if phase is _Phase.ENDED or (self._is_thinking and self._waits) else state
        self.answer_matcher = state if self._is_answering else None

    def begin_drafts(self) -> Position:
        """Return the position to which `go_back` returns after draft tokens. In a short match, those go to a copy."""
        position = Position(self._phase, self._state, len(self._tokens), self._matched, self._tail, self._thought)
        copies = self._matched <= _MAX_COPIED_TOKENS or not self._can_roll_back
        if copies and self.matcher is not None and (self._is_answering or not self._waits):
            self._enter(self._phase, self.matcher.deep_copy())
        return position

    def advance(self, token: int) -> None:
        """Append a token to the response."""
        self._tokens.append(token)
        if token in self._stop_ids:
            self._enter(_Phase.ENDED, self._state)
            return
        if self.matcher is not None and (self._is_answering or not self._waits):
            self.matcher.consume_token(token)
            self._matched += 1
        if self._is_thinking:
            self._think(self._tail + self._vocabulary.tokens[token])
        elif self._may_think:
            self._lead(self._tail + self._vocabulary.tokens[token], [token])

    def _think(self, text: bytes) -> None:
        """Count a token of reasoning, and look for the closing tag in `text`, which ends with that token."""
        closing = self._vocabulary.closing
        self._thought += 1
        if closing[0] not in text:
            self._tail = b""
        elif closing in text:
            rest = text.partition(closing)[2]
            self._lead(rest, self._vocabulary(rest))
        else:
            self._tail = next(closing[:end] for end in reversed(range(len(closing))) if text.endswith(closing[:end]))

    def _lead(self, text: bytes, tokens: list[int]) -> None:
        """Update the grammar state for text outside of reasoning, which may open a reasoning block or begin the answer.

        `text` is all that has followed the prompt or the last reasoning block, and `tokens` are its newest part.
        """
        opening = self._vocabulary.opening
        if text.lstrip().startswith(opening):
            self._tail = b""
            self._enter(_Phase.THINKING, self._start if self._waits else self._state)
            return
        state = self._state
        if state and self._waits:  # The text may yet open a thought, so the earlier state must remain.
            state = state.deep_copy()
            if tokens and state.try_consume_tokens(tokens) < len(tokens):
                state = None
        self._tail = text
        self._enter(_Phase.MAY_THINK if opening.startswith(text.lstrip()) else _Phase.ANSWERING, state)

    def go_back(self, position: Position) -> None:
        """Roll the state back to an earlier `position`, which undoes the draft tokens since then.

        llguidance cannot roll back a matcher that a draft token has led into an error, nor any of a grammar with `stop=`
        or `max_tokens=`. Such a response is matched again once, and then always copies its matcher.
        """
        phase, state, length, matched, self._tail, self._thought = position
        del self._tokens[length:]
        if state and state is self._state and self._matched > matched and not state.rollback(self._matched - matched):
            self._can_roll_back = False
            return self._replay(self._tokens)
        self._matched = matched
        self._enter(phase, state)

    def complete(self, mask: memoryview) -> None:
        """Apply the rules of reasoning and the thinking budget to the bytes of the next token's `mask`, in place.

        `mask` comes from the `matcher`, or else allows every token. If the grammar has failed, it is set to allow
        nothing.
        """
        state, error = self._state, self._compile_error
        if state is None and self._waits and self._is_answering:
            error = "the response so far does not match"
        elif state is not None and state.is_stopped() and not state.is_accepting():
            error = " ".join(state.get_error().replace("<non-verbose/>", "").split()) or "dead end"
        if error:
            self.error = error
            _forbid_all(mask)
        elif self._is_thinking:
            self._complete_thought(mask)
        elif self._may_think and self._waits:
            if state is None:
                _forbid_all(mask)
            if not self._thought:
                _allow(mask, self._vocabulary.toward_thought(self._tail))

    def _complete_thought(self, mask: memoryview) -> None:
        vocabulary, tail = self._vocabulary, self._tail
        if (self._budget is not None and self._thought >= self._budget) or tail.startswith(self._close):
            token = vocabulary.longest(vocabulary.closing[len(tail) :])
            if mask[token >> 3] >> (token & 7) & 1:  # A grammar that covers the thought may demand other text first.
                _forbid_all(mask)
                _allow(mask, [token])
        elif self._waits and self._start is not None:  # The response must get to its answer.
            for token in self._eos_token_ids:
                _forbid(mask, token)
            for token, rest in vocabulary.overshooting(tail):
                if self._start.validate_tokens(rest) < len(rest):
                    _forbid(mask, token)


def _allow(mask: memoryview, tokens: Iterable[int]) -> None:
    for token in tokens:
        mask[token >> 3] |= 1 << (token & 7)


def _forbid(mask: memoryview, token: int) -> None:
    mask[token >> 3] &= ~(1 << (token & 7))


def _forbid_all(mask: memoryview) -> None:
    mask[:] = bytes(len(mask))
