"""Two heuristics that divide costs into partitions with nearly equal sums."""

from __future__ import annotations

import heapq
from collections.abc import Sequence


def longest_first(costs: Sequence[float], order: Sequence[int], room: Sequence[int]) -> list[list[int]]:
    """Partition samples greedily: in `order`, add each one to the partition with the lowest total cost that has room.

    `room` is each partition's maximum sample count. Ties go to the partition with fewer samples, then to the first.
    """
    parts: list[list[int]] = [[] for _ in room]
    lightest: list[tuple[float, int, int]] = [(0, 0, number) for number in range(len(room))]
    for i in order:
        load, size, number = lightest[0]
        parts[number].append(i)
        if size + 1 < room[number]:
            heapq.heapreplace(lightest, (load + costs[i], size + 1, number))
        else:
            heapq.heappop(lightest)
    return parts


def differencing(costs: Sequence[float], blocks: Sequence[Sequence[int]], k: int) -> list[list[int]]:
    """Divide samples into `k` partitions of similar total cost, by the Karmarkar-Karp differencing method.

    It starts with one partial solution per block of samples. Each round merges the two solutions with the largest
    spread, pairing heavy partitions with light ones.
    """
    solutions = []
    for number, block in enumerate(blocks):
        parts = [(costs[i], [i]) for i in block] + [(0, [])] * (k - len(block))
        solutions.append((parts[-1][0] - parts[0][0], number, parts))
    heapq.heapify(solutions)
    for number in range(len(blocks), 2 * len(blocks) - 1):
        first, second = heapq.heappop(solutions)[2], heapq.heappop(solutions)[2]
        parts = [(a + b, left + right) for (a, left), (b, right) in zip(first, reversed(second), strict=True)]
        parts.sort(key=lambda part: -part[0])
        heapq.heappush(solutions, (parts[-1][0] - parts[0][0], number, parts))
    return [samples for _, samples in solutions[0][2]]
