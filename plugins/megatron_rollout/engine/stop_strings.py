"""Finds stop strings in a growing response without decoding it at every token."""

from __future__ import annotations

import functools
from os.path import commonprefix
from typing import Any

from megatron_rollout.engine.sample import Sample

#: Tokens that are decoded beyond a stop string's own length, which is at most one token per byte.
_MARGIN = 32


class StopStrings:
    """Decodes a response only when its newest token contains the last character of a stop string."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        # The backend is ten times as fast as transformers' wrapper.
        backend = getattr(tokenizer, "backend_tokenizer", None)
        decode = tokenizer.decode if backend is None else functools.partial(backend.decode, skip_special_tokens=False)
        self._text = functools.cache(lambda token: decode([token]))

    def match(self, sample: Sample) -> str | None:
        """Return the stop string that the sample's newest token completes, if any, from `min_new_tokens` on."""
        if sample.generated < sample.params.min_new_tokens:
            return None
        stops, text = sample.params.stop, self._text(sample.tokens[-1])
        # On its own, a token may be a part of a character, or lose its leading space.
        if text and "\ufffd" not in text and not any(stop[-1] in text or stop[-1] == " " for stop in stops):
            return None
        window = min(sample.generated, _MARGIN + max(len(stop.encode(errors="replace")) for stop in stops))
        tail = self.tokenizer.decode(sample.tokens[-window:])
        old = 0  # The characters in which a stop string may have been passed over.
        if sample.params.min_new_tokens:
            old = len(commonprefix([tail, self.tokenizer.decode(sample.tokens[-window:-1])]))
        return next((stop for stop in stops if stop in tail[max(old - len(stop) + 1, 0) :]), None)
