"""Finds stop strings in a growing response. The work for a token grows with neither the response nor their number."""

from __future__ import annotations

import functools
import re
from bisect import bisect_right
from codecs import utf_8_decode

from megatron_rollout.engine.token_bytes import TokenBytes
from megatron_rollout.types import GenerationRequest

#: The most bytes of a character in UTF-8.
_CHARACTER_BYTES = 4
#: A quick test compares so many of each stop string's last characters.
_TESTED = 3


@functools.lru_cache(8)
def _index(stops: tuple[str, ...]) -> tuple[list[str], re.Pattern[str], int]:
    """Return the stop strings reversed and sorted, a pattern for where one may begin, and the length of the longest.

    A stop string that ends with another is left out. So the only entry with which a reversed text can begin is the one
    that precedes it in sorted order.
    """
    endings: list[str] = []
    for ending in sorted(stop[::-1] for stop in stops):
        if not (endings and ending.startswith(endings[-1])):
            endings.append(ending)
    branches = []  # Unlike an alternative for each stop string, sets of characters take constant time.
    for length in range(1, _TESTED + 1):
        heads = [ending[:_TESTED] for ending in endings if min(len(ending), _TESTED) == length]
        branches.append("".join(f"[{re.escape(''.join(set(column)))}]" for column in zip(*heads, strict=True)))
    return endings, re.compile("|".join(filter(None, branches))), max(map(len, stops))


class StopSearch:
    """Searches one response for its request's stop strings. It must be given every new token, in order."""

    def __init__(self, tokens: TokenBytes, request: GenerationRequest) -> None:
        self._utf8 = tokens.utf8
        self._stops = request.sampling.stop
        self._least = request.sampling.min_new_tokens
        self._endings, self._candidates, self._longest = _index(self._stops)
        self._recent = ""  # The end of the text, reversed.
        self._incomplete = b""  # The bytes of a character that a later token completes.
        earlier = request.output_ids[-_CHARACTER_BYTES * (self._longest + 1) :]
        self._count = len(request.output_ids) - len(earlier)
        for token in earlier:
            self.push(token)

    def push(self, token: int) -> str | None:
        """Add a token, and return the first of the stop strings that it completes, from `min_new_tokens` on."""
        data = self._incomplete + (self._utf8(token) if self._count else self._utf8(token, first=True))
        self._count += 1
        new, used = utf_8_decode(data, "replace", False)
        self._incomplete = data[used:]
        recent = self._recent = new[::-1] + self._recent[: self._longest]
        if self._count < self._least or not self._candidates.search(recent, 0, len(new) + _TESTED - 1):
            return None
        for start in range(len(new)):
            ending = recent[start:]
            if ending.startswith(self._endings[bisect_right(self._endings, ending) - 1]):
                return next(stop for stop in self._stops if stop[::-1] in recent[: len(new) + len(stop) - 1])
        return None
