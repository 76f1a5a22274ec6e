"""The bytes of single tokens, from which the engine and the HTTP server build text as the tokens arrive."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

#: Responses with more tokens are decoded in a thread.
LONG_RESPONSE = 1024
_REPLACEMENT = "\ufffd"


class TokenBytes:
    """Decodes tokens and caches the bytes of each one. Without a tokenizer, all text is empty."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.utf8 = functools.cache(self._utf8)
        self.is_fallback = functools.cache(self._is_fallback)

    def decode(self, ids: Sequence[int], skip_special_tokens: bool) -> str:
        """Decode `ids` without the clean-up of spaces, which would make text depend on later tokens."""
        if self.tokenizer is None or not ids:
            return ""
        backend = getattr(self.tokenizer, "backend_tokenizer", None)
        if backend is not None and len(ids) > LONG_RESPONSE:  # Unlike `decode`, this releases the GIL.
            return backend.decode_batch([list(ids)], skip_special_tokens=skip_special_tokens)[0]
        if backend is not None:  # Skips transformers' wrapper, which is slower than the decoding.
            return backend.decode(list(ids), skip_special_tokens=skip_special_tokens)
        return self.tokenizer.decode(
            list(ids), skip_special_tokens=skip_special_tokens, clean_up_tokenization_spaces=False
        )

    def _utf8(self, token_id: int, first: bool = False) -> bytes:
        """Return a token's bytes, possibly part of a character. SentencePiece drops a space from the `first` token."""
        alone = self.decode((token_id,), skip_special_tokens=False)
        if _REPLACEMENT in alone and (raw := _raw_bytes(self.tokenizer.convert_ids_to_tokens(token_id))):
            return raw
        if first:
            return alone.encode()
        twice = self.decode((token_id, token_id), skip_special_tokens=False)
        return twice[len(alone) :].encode()

    def _is_fallback(self, token_id: int) -> bool:
        """Return whether a token is one of SentencePiece's `<0xNN>`, which stand for single bytes."""
        return len(self.utf8(token_id)) == 1 and self.tokenizer.convert_ids_to_tokens(token_id).startswith("<0x")


def _raw_bytes(piece: str) -> bytes | None:
    """Return the bytes of a token in `<0xNN>` or GPT-2 byte encoding, or None for any other token."""
    if len(piece) == 6 and piece.startswith("<0x"):
        return bytes.fromhex(piece[3:5])
    table = _byte_of_character()
    return bytes(table[character] for character in piece) if table.keys() >= set(piece) else None


@functools.cache
def _byte_of_character() -> dict[str, int]:
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    return {character: byte for byte, character in bytes_to_unicode().items()}
