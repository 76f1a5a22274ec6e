"""Arithmetic on seeds, for callers that must not import torch.

A seed stands for a sequence of random numbers, and the token at position i of prompt and response takes number i.
"""

from __future__ import annotations

import hashlib

#: splitmix64 hashes `seed + i * _INCREMENT` to make number i.
_INCREMENT = 0x9E3779B97F4A7C15


def skip_draws(seed: int, count: int) -> int:
    """Return a seed whose random numbers are those of `seed` with the first `count` skipped. `count` may be negative."""
    return (seed + count * _INCREMENT) % (1 << 64)


def derive_seed(*parts: object) -> int:
    """Hash `parts` to a seed of 63 bits."""
    key = "/".join(map(str, parts)).encode(errors="backslashreplace")
    return int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "big") >> 1
