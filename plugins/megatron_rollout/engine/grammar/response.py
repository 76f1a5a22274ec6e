"""Follows one response through its reasoning and its grammar, and says which tokens may come next. It needs no torch.

Like the parser of chat responses, it reads text, so a tag may be any number of tokens. A thought (a block of reasoning)
begins where the opening tag follows nothing but whitespace and earlier thoughts. The grammar applies to the text after
the last thought.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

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


class Position(NamedTuple):
    """The state of a constrained response: its phase, its grammar's state and its length of reasoning.

    Attributes:
        matcher: The grammar's state. It is None without a grammar, and where only a thought can follow.
        matched: The tokens that a matcher has consumed in place, which can be taken back.
        tail: The text that may be the start of the next tag.
        thought: The tokens of reasoning so far.
    """

    phase: _Phase
    matcher: LLMatcher | None
    matched: int = 0
    tail: bytes = b""
    thought: int = 0


class ConstrainedResponse:
    """The grammar and reasoning state of one running sample. Its masks are uint8 rows, one bit per token, lowest first.

    Attributes:
        error: Why the grammar has failed, if it has.
    """

    def __init__(self, params: SamplingParams, stop_ids: Collection[int], grammars: Grammars) -> None:
        self._stop_ids = stop_ids
        self._eos_token_ids = grammars.eos_token_ids
        self._budget = params.thinking_token_budget
        self.error = ""
        try:
            compiled = grammars.check(params)
        except ValueError as error:  # It was evicted from the cache, and has failed the second time.
            self.error = str(error)
            compiled = None
        self._vocabulary = grammars.vocabulary()
        self._start = compiled and compiled.deep_copy()
        #: Whether the grammar applies only to the answer.
        self._waits = compiled is not None and not grammars.covers_thought(params)
        self.position = Position(_FIRST_PHASE[params.reasoning_state], self._start)

    @property
    def matcher(self) -> LLMatcher | None:
        """The grammar matcher that gives the initial mask of the next token, or None if no grammar applies to that token."""
        phase = self.position.phase
        return None if phase is _Phase.ENDED or (phase is _Phase.THINKING and self._waits) else self.position.matcher

    def advance(self, token: int) -> None:
        """Append a token to the response."""
        if token in self._stop_ids:
            self.position = self.position._replace(phase=_Phase.ENDED)
            return
        if self.matcher and (self.position.phase is _Phase.ANSWERING or not self._waits):
            self.matcher.consume_token(token)
            self.position = self.position._replace(matched=self.position.matched + 1)
        text = self.position.tail + self._vocabulary.tokens[token]
        if self.position.phase is _Phase.MAY_THINK:
            self._lead(text, [token])
        elif self.position.phase is _Phase.THINKING:
            closing = self._vocabulary.closing
            tail = next(closing[:end] for end in reversed(range(len(closing))) if text.endswith(closing[:end]))
            self.position = self.position._replace(tail=tail, thought=self.position.thought + 1)
            if closing in text:
                rest = text.partition(closing)[2]
                self._lead(rest, self._vocabulary(rest))

    def _lead(self, text: bytes, tokens: list[int]) -> None:
        """Update the grammar state for text outside of reasoning, which may open a reasoning block or begin the answer.

        `text` is all that has followed the prompt or the last reasoning block, and `tokens` are its newest part.
        """
        opening = self._vocabulary.opening
        if text.lstrip().startswith(opening):
            self.position = self.position._replace(phase=_Phase.THINKING, matcher=self._start, tail=b"")
            return
        matcher = self.position.matcher
        if matcher and self._waits:  # The text may yet open a thought, so the earlier state must remain.
            matcher = matcher.deep_copy()
            if tokens and matcher.try_consume_tokens(tokens) < len(tokens):
                matcher = None
        phase = _Phase.MAY_THINK if opening.startswith(text.lstrip()) else _Phase.ANSWERING
        self.position = self.position._replace(phase=phase, matcher=matcher, tail=text)

    def go_back(self, position: Position) -> None:
        """Roll the state back to an earlier `position`, which undoes the draft tokens since then."""
        if position.matcher and position.matcher is self.position.matcher and self.position.matched > position.matched:
            position.matcher.rollback(self.position.matched - position.matched)
        self.position = position

    def complete(self, mask: np.ndarray) -> None:
        """Apply the rules of reasoning and the thinking budget to the next token's `mask`, in place.

        `mask` comes from the `matcher`, or else allows every token. If the grammar has failed, it is set to allow
        nothing.
        """
        phase, matcher, _, tail, thought = self.position
        if self._waits and matcher is None and phase is _Phase.ANSWERING:
            self.error = "the response so far does not match"
        elif matcher and matcher.is_stopped() and not matcher.is_accepting():
            self.error = " ".join(matcher.get_error().replace("<non-verbose/>", "").split()) or "dead end"
        if self.error:
            mask[:] = 0
        elif phase is _Phase.THINKING:
            self._complete_thought(mask, tail, spent=self._budget is not None and thought >= self._budget)
        elif phase is _Phase.MAY_THINK and self._waits:
            if matcher is None:
                mask[:] = 0
            if not thought:
                _set(mask, self._vocabulary.toward_thought(tail), allowed=True)

    def _complete_thought(self, mask: np.ndarray, tail: bytes, spent: bool) -> None:
        vocabulary = self._vocabulary
        if spent or tail.startswith(vocabulary.tags.close.encode()):
            token = vocabulary.longest(vocabulary.closing[len(tail) :])
            if mask[token >> 3] >> (token & 7) & 1:  # A grammar that covers the thought may demand other text first.
                mask[:] = 0
                _set(mask, [token], allowed=True)
        elif self._start and self._waits:  # The response must get to its answer.
            check = self._start.validate_tokens
            wrong = [token for token, rest in vocabulary.overshooting(tail) if check(rest) < len(rest)]
            _set(mask, (*wrong, *self._eos_token_ids), allowed=False)


def _set(mask: np.ndarray, tokens: Iterable[int], *, allowed: bool) -> None:
    for token in tokens:
        bit = 1 << (token & 7)
        mask[token >> 3] = mask[token >> 3] | bit if allowed else mask[token >> 3] & (0xFF ^ bit)
