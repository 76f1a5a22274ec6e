"""Strided and balanced partitions."""

import operator

from megatron_rollout.sharding import seqlen_balanced_partitions as seqlen_balanced_partitions

SIZES = ("free", "equal")


def strided_partitions(n: int, k: int) -> list[list[int]]:
    """Part p gets samples p, p + k, p + 2k, ...: the static assignment by index. Sizes differ by at most one."""
    k = check_parts(k)
    return [list(range(p, n, k)) for p in range(k)]


def check_parts(k: int, name: str = "number of parts") -> int:
    """`k` as an int; ValueError unless it is an integer >= 1."""
    try:
        if isinstance(k, bool):
            raise TypeError
        value = operator.index(k)
    except TypeError:
        raise ValueError(f"{name} must be an integer >= 1, got {k!r}") from None
    if value < 1:
        raise ValueError(f"{name} must be >= 1, got {value}")
    return value
