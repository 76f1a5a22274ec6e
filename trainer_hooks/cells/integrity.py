"""Find the cells whose weights have diverged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping


def diverged[K](fingerprints: Mapping[K, Hashable]) -> list[K]:
    """Return the cells whose weight fingerprint differs from the majority's. In a tie, the first cell is trusted."""
    counts = Counter(fingerprints.values())
    trusted = max(counts, key=counts.__getitem__, default=None)
    return [cell for cell, fingerprint in fingerprints.items() if fingerprint != trusted]
