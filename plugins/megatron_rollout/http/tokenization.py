"""Tokenize prompts and detokenize responses, including streamed ones."""

from __future__ import annotations

import asyncio
import bisect
import codecs
import re
from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from itertools import accumulate
from os.path import commonprefix
from typing import Any

from megatron_rollout.engine.token_bytes import TokenBytes
from megatron_rollout.http.chat.tools import ends_in_reasoning, partial_match_length
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.protocol import SamplingFields
from megatron_rollout.reasoning_tags import reasoning_tags
from megatron_rollout.types import ContextOverflow

#: Texts with more characters are tokenized in a thread, so that they do not block the event loop.
LONG_TEXT = 16384
#: A text is first counted in pieces if it has more characters for each token that it may have, or more bytes in all. A
#: tokenizer takes hundreds of bytes per token, and aborts the process if it runs out of memory.
_CHARACTERS_PER_TOKEN, _BYTES_AT_ONCE = 8, 1 << 21
#: A piece may end inside a word or a tag, which then takes up to so many more tokens than it does in the whole text.
_TOKENS_PER_CUT = 64
#: `_ROLE_TAG` matches added tokens that separate chat turns even if they are not special tokens. `_INNER_TAG` matches
#: tokens that occur within a turn even if they are special.
_ROLE_TAG = re.compile("(?i)user|assistant|output|response|observation")
_INNER_TAG = re.compile(r"think|call|arg|sep|THINK|channel|<\|message\|>")

Prompt = str | list[int]


class TokenText(TokenBytes):
    """The text of tokens, and what the tokenizer's added tokens mean."""

    def __init__(self, tokenizer: Any) -> None:
        super().__init__(tokenizer)
        added = {} if tokenizer is None else tokenizer.added_tokens_decoder
        declared = () if tokenizer is None else tokenizer.all_special_ids
        #: The token ids that `skip_special_tokens` omits.
        self.special: frozenset[int] = frozenset({*declared, *(i for i, token in added.items() if token.special)})
        #: The ids of all added tokens, by their text.
        self.added: dict[str, int] = {token.content: token_id for token_id, token in added.items()}
        self.reasoning = reasoning_tags(self.added)
        #: Whether `skip_special_tokens` would omit the tags of reasoning.
        self.hides_reasoning_tags = any(self.added.get(tag) in self.special for tag in self.reasoning[:2])
        self._turn_marks = {
            token_id
            for text, token_id in self.added.items()
            if (token_id in self.special or _ROLE_TAG.search(text)) and not _INNER_TAG.search(text)
        }

    def last_turn(self, ids: Sequence[int]) -> str:
        """Return the text of a prompt after its last token that separates turns."""
        start = next((i + 1 for i in reversed(range(len(ids))) if ids[i] in self._turn_marks), 0)
        return self.decode(ids[start:], skip_special_tokens=False)

    def ends_in_thought(self, ids: Sequence[int]) -> bool:
        """Return whether a prompt ends inside a reasoning block.

        It does if it ends with the opening tag, or if its last turn begins with a block that is still open.
        """
        rest = self.last_turn(ids).rpartition(self.reasoning.close)[2]
        opened = rf"(?:\A|assistant|\Amodel)\W{{0,16}}{re.escape(self.reasoning.opening)}"
        return ends_in_reasoning(rest, tags=self.reasoning) or re.search(opened, rest) is not None

    def text(self, token_id: int) -> str:
        """Return one token's text, with replacement characters for invalid bytes."""
        return self.utf8(token_id).decode(errors="replace")

    def name(self, token_id: int) -> str:
        """Return one token's text or, if it has a part of a character, its bytes in the notation of OpenAI's API."""
        try:
            return self.utf8(token_id).decode()
        except UnicodeDecodeError:
            return "bytes:" + "".join(f"\\x{byte:02x}" for byte in self.utf8(token_id))


class ReasoningCounter:
    """Measures the reasoning with which a growing response begins, and reads each token once."""

    def __init__(self) -> None:
        self._length, self._tail, self._has_closed = 0, b"", False

    def length(self, tokens: TokenText, ids: Sequence[int]) -> int:
        """Return how many leading tokens of the response so far are reasoning, including the closing tag, if any."""
        if self._has_closed:
            return self._length
        tag = tokens.reasoning.close.encode()  # It may be several tokens.
        pieces = [self._tail, *map(tokens.utf8, ids[self._length :])]
        thought, close, _ = b"".join(pieces).partition(tag)
        if close:
            self._length += bisect.bisect_left(list(accumulate(map(len, pieces))), len(thought) + len(tag))
        else:
            self._length = len(ids)
        self._tail, self._has_closed = thought[-len(tag) :], bool(close)
        return self._length


def shown_ids(ids: Sequence[int], matched_stop: str | int | None, shown: SamplingFields) -> Sequence[int]:
    """Return a response's tokens without the stop token that ended it, unless `no_stop_trim` is set."""
    return ids[:-1] if ids and ids[-1] == matched_stop and not shown.no_stop_trim else ids


def response_text(tokens: TokenText, ids: Sequence[int], matched_stop: str | int | None, shown: SamplingFields) -> str:
    """Decode a response, without the stop token or stop string that ended it unless `no_stop_trim` is set."""
    ids = shown_ids(ids, matched_stop, shown)
    text = tokens.decode(ids, shown.skip_special_tokens)
    early = 0
    if shown.stop and shown.min_new_tokens > 1:
        # After an incomplete character, SentencePiece also garbles the characters before it. So try shorter prefixes.
        ends = range(max(shown.min_new_tokens - 4, 0), shown.min_new_tokens)
        early = max(len(commonprefix([text, tokens.decode(ids[:end], shown.skip_special_tokens)])) for end in ends)
    return cut_at_stop(text, shown.stop, shown.no_stop_trim, early)[0]


def cut_at_stop(text: str, stop: Sequence[str], keep_stop: bool, early: int = 0) -> tuple[str, bool]:
    """Cut `text` at the earliest stop string (the longest in a tie), and report whether there was one.

    A stop string that ends within the first `early` characters does not count.
    """
    matches = [(start, -len(s)) for s in stop if (start := text.find(s, max(early - len(s) + 1, 0))) >= 0]
    if not matches:
        return text, False
    start, negative_length = min(matches)
    return text[: start - negative_length if keep_stop else start], True


class TextStream:
    """Detokenizes incrementally, in pieces that hold whole characters and add up to `response_text`.

    It works on bytes because tokenizers' `DecodeStream` stalls at invalid UTF-8, which untrained models emit. With
    SentencePiece, the number of replacement characters can differ from that in the whole text. Possible stop tokens
    and prefixes of stop strings are held back.
    """

    def __init__(self, tokens: TokenText, shown: SamplingFields, eos_token_ids: Collection[int] = ()) -> None:
        self._tokens, self._shown = tokens, shown
        self._hidden = tokens.special if shown.skip_special_tokens else frozenset()
        self._characters = codecs.getincrementaldecoder("utf-8")("replace")
        ends = [*shown.stop_token_ids, *(() if shown.ignore_eos else eos_token_ids)]
        self._stop_token_ids = frozenset(() if shown.no_stop_trim else ends)
        self._pending: list[int] = []
        self._tail = ""
        self._begun = self._ended = False
        # The next this many tokens cannot complete a stop string.
        self._early_tokens = max(shown.min_new_tokens - 1, 0)

    def push(self, ids: Sequence[int]) -> str:
        """Add sampled tokens and return the text that can be sent now."""
        ids = [*self._pending, *ids]
        self._pending = [ids.pop()] if ids and ids[-1] in self._stop_token_ids else []
        text = self._cut(ids)
        shown = len(text) if self._ended else len(text) - partial_match_length(text, self._shown.stop)
        self._tail = text[shown:]
        return text[:shown]

    def finish(self, matched_stop: str | int | None) -> str:
        """Return the remaining text, given what ended the response."""
        rest = [token_id for token_id in self._pending if token_id != matched_stop]
        return self._cut(rest, final=True)

    def _decode(self, ids: Sequence[int]) -> str:
        data = []
        for token_id in ids:
            if token_id not in self._hidden:
                data.append(self._tokens.utf8(token_id, first=not self._begun))
                self._begun = True
        return self._characters.decode(b"".join(data))

    def _cut(self, ids: Sequence[int], final: bool = False) -> str:
        if self._ended:
            return ""
        count = min(self._early_tokens, len(ids))
        self._early_tokens -= count
        early = self._tail + self._decode(ids[:count])
        text = early + self._decode(ids[count:]) + self._characters.decode(b"", final)
        text, self._ended = cut_at_stop(text, self._shown.stop, self._shown.no_stop_trim, len(early))
        return text


def is_token_ids(value: Any) -> bool:
    """Return whether `value` is a non-empty list of ints. Booleans do not count."""
    return isinstance(value, list) and bool(value) and set(map(type, value)) == {int}


async def in_turns[T](prompts: Iterable[T]) -> AsyncGenerator[T]:
    """Yield the prompts of a call, and let the event loop run other calls between two prompts."""
    for position, prompt in enumerate(prompts):
        if position:
            await asyncio.sleep(0)
        yield prompt


async def split_prompts(value: Any, param: str) -> list[Prompt]:
    """Normalize a text, a list of ids or a list of those to a list of prompts. Raises RequestError 400."""
    if isinstance(value, str) or is_token_ids(value):
        return [value]
    if not isinstance(value, list):
        kind = type(value).__name__
        raise bad_field(param, f"must be a string, a list of token ids, or a list of those, got {kind}")
    if not value:
        raise bad_field(param, "is empty")
    async for position, item in in_turns(enumerate(value)):
        if not (isinstance(item, str) or is_token_ids(item)):
            problem = f"must be a string or a non-empty list of token ids, got {short_repr(item)}"
            raise RequestError(400, f"{param}[{position}]: {problem}", param)
    return value


async def encode(
    tokenizer: Any, text: str, limit: int, where: str, add_special_tokens: bool = False, *, is_context: bool = True
) -> list[int]:
    """Tokenize a prompt. As in training, no BOS is added by default.

    Raises RequestError 400 without a tokenizer, and as soon as the beginning of a long text exceeds `limit` tokens.
    """
    if tokenizer is None:
        raise RequestError(400, "this model has no tokenizer: prompts must be token ids", where)

    def ids_of(part: str) -> list[int]:
        return tokenizer.encode(part, add_special_tokens=add_special_tokens)

    if len(text) <= LONG_TEXT:
        return ids_of(text)

    def exceeds_limit() -> bool:
        pieces = (text[start : start + LONG_TEXT] for start in range(0, len(text), LONG_TEXT))
        return any(total > limit for total in accumulate(len(ids_of(piece)) - _TOKENS_PER_CUT for piece in pieces))

    is_doubtful = len(text) > _CHARACTERS_PER_TOKEN * limit or len(text.encode(errors="replace")) > _BYTES_AT_ONCE
    if is_doubtful and await asyncio.to_thread(exceeds_limit):
        problem = f"the prompt of {len(text)} characters has more than {limit} tokens"
        raise bad_field(where, ContextOverflow.of(limit, problem) if is_context else problem)
    return await asyncio.to_thread(ids_of, text)
