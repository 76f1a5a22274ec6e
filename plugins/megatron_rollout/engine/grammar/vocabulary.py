"""A tokenizer as grammars and thinking budgets see it: the text of each token."""

from __future__ import annotations

import functools
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from megatron_rollout.reasoning_tags import reasoning_tags

if TYPE_CHECKING:
    from llguidance import LLTokenizer

#: The most whitespace that a grammar allows before a thought, and before JSON or a call.
MAX_SPACES = 4
#: Each stage of building a vocabulary holds the GIL for up to 0.4 s. This pause between two lets the engine take steps.
_PAUSE_S = 0.03


class Vocabulary:
    """A tokenizer in the form that llguidance needs. Building it takes a second or two for a large tokenizer.

    An added token matches its text in a grammar, unless it is special, because responses omit those. The tags of reasoning
    always match. llguidance by itself takes every added token in angle brackets for special.

    Attributes:
        added: The ids of the added tokens, by their text.
        tokens: The bytes of each token.
        converted: The tokenizer for llguidance.
    """

    bos_token_id = None

    def __init__(self, tokenizer: Any, size: int, eos_token_ids: Sequence[int]) -> None:
        from llguidance import LLTokenizer, TokenizerWrapper

        self.added = {added.content: token for token, added in tokenizer.added_tokens_decoder.items()}
        self.tags = reasoning_tags(self.added)
        self.eos_token_id = eos_token_ids[0]
        original = _convert(tokenizer, size, list(eos_token_ids))
        time.sleep(_PAUSE_S)
        self.tokens = [original.decode_bytes([token]) for token in range(size)]
        special = {token for token in range(size) if original.is_special_token(token)}
        shown = () if self.tags.answer else (self.tags.open, self.tags.close)
        for token, added in tokenizer.added_tokens_decoder.items():
            self.tokens[token] = self.tokens[token] or added.content.encode()
            if not added.special or added.content in shown:
                special.discard(token)
        self.special_token_ids = sorted({*special, *eos_token_ids})
        self._ids = {text: token for token, text in enumerate(self.tokens) if token not in eos_token_ids}
        time.sleep(_PAUSE_S)
        self.converted = LLTokenizer(TokenizerWrapper(self), eos_token=list(eos_token_ids))
        time.sleep(_PAUSE_S)
        self.opening = self.tags.opening.encode()
        self.closing = (self.tags.close + self.tags.after).encode()
        #: A tag that has a token of its own is offered only as that.
        self._whole = self.tags.open.encode() if self.tags.open in self.added else b""
        self._pieces = [
            (text, token) for text, token in self._ids.items() if text and text.strip(b" \n") in self.opening
        ]
        self.overshooting = functools.cache(self._overshooting)

    def __call__(self, text: bytes) -> list[int]:
        """Return one token for each byte of a text."""
        return [self._ids.get(bytes([byte]), self.eos_token_id) for byte in text]

    def longest(self, text: bytes) -> int:
        """Return the longest token with which a text begins."""
        return next(self._ids[text[:end]] for end in range(len(text), 0, -1) if text[:end] in self._ids)

    def toward_thought(self, written: bytes) -> list[int]:
        """Return the tokens that open a reasoning block, or still could, in a response that so far is `written`."""
        return [
            token
            for text, token in self._pieces
            if len(written + text) - len(lead := (written + text).lstrip()) <= MAX_SPACES
            and (not lead or lead.startswith(self._whole))
            and (self.opening.startswith(lead) or lead.startswith(self.opening))
        ]

    def _overshooting(self, tail: bytes) -> list[tuple[int, list[int]]]:
        """Return the tokens that, after the text `tail`, complete the reasoning's closing tag and continue into the answer.

        Each token is paired with its text after the tag, encoded as one token per byte.
        """
        rests = ((tail + text).partition(self.closing)[2] for text in self.tokens)
        return [(token, self(rest)) for token, rest in enumerate(rests) if rest]


def _convert(tokenizer: Any, size: int, eos_token_ids: list[int]) -> LLTokenizer:
    from llguidance import LLTokenizer
    from llguidance.tiktoken import lltokenizer_from_encoding
    from tiktoken import Encoding

    if isinstance(encoding := getattr(tokenizer, "model", None), Encoding):  # Kimi's tokenizer comes as code.
        return lltokenizer_from_encoding(encoding, n_vocab=size, eos_token=eos_token_ids, slices=[])
    if not hasattr(tokenizer, "backend_tokenizer"):
        raise ValueError(f"grammars and thinking budgets need a fast tokenizer, got {type(tokenizer).__name__}")
    source = tokenizer.backend_tokenizer.to_str()  # llguidance's `from_tokenizer` would copy the tokenizer first.
    time.sleep(_PAUSE_S)
    return LLTokenizer(source, n_vocab=size, eos_token=eos_token_ids, slices=[])
