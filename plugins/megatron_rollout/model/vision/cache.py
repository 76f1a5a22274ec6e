"""An LRU cache for the pixels or features of images, with a capacity in image tokens."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable


class ImageCache[T]:
    """A thread-safe LRU cache of per-image values, for up to `capacity` image tokens. The newest value is always kept."""

    def __init__(self, capacity: int) -> None:
        self._capacity, self._tokens = capacity, 0
        self._entries: OrderedDict[bytes, tuple[T, int]] = OrderedDict()
        self._lock = threading.Lock()
        self._key_locks = [threading.Lock() for _ in range(256)]

    def get(self, digest: bytes, tokens: int, compute: Callable[[], T]) -> T:
        """Return the value for `digest`. If it is missing, one caller computes it while the others wait."""
        with self._key_locks[digest[0]]:
            with self._lock:
                if digest in self._entries:
                    self._entries.move_to_end(digest)
                    return self._entries[digest][0]
            value = compute()
            with self._lock:
                while self._entries and self._tokens + tokens > self._capacity:
                    _, (_, freed) = self._entries.popitem(last=False)
                    self._tokens -= freed
                self._entries[digest] = value, tokens
                self._tokens += tokens
            return value

    def clear(self) -> None:
        with self._lock:
            self._entries.clear()
            self._tokens = 0
