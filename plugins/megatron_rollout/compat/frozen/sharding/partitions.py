"""Strided and balanced partitions."""

import operator

from megatron_rollout.sharding import seqlen_balanced_partitions as seqlen_balanced_partitions

SIZES = ("free", "equal")


def strided_partitions(n: int, k: int) -> list[list[int]]:
    """Assign samples round-robin, so that part p gets samples p, p + k, p + 2k and so on."""
    k = check_parts(k)
    return [list(range(p, n, k)) for p in range(k)]


def check_parts(k: int, name: str = "number of parts") -> int:
    """Return `k` as an int. Raises ValueError unless it is an integer of at least 1."""
    try:
        if isinstance(k, bool):
            raise TypeError
        value = operator.index(k)
    except TypeError:
        raise ValueError(f"{name} must be an integer >= 1, got {k!r}") from None
    if value < 1:
        raise ValueError(f"{name} must be >= 1, got {value}")
    return value
