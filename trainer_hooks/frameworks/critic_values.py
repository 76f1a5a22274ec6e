"""Pass a critic's values to the actor, whose cells may split the batch differently."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import ray
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from torch import Tensor

if TYPE_CHECKING:
    from trainer_hooks.frameworks.train_actor import FrameworkRank


def publish_values(
    results: Mapping[int, Sequence[Mapping[int, Tensor] | None]], filler: int, copied: int
) -> list[ray.ObjectRef]:
    """Merge the critic's {row: value} across cells, and return one reference per rank.

    The padding sample `filler` always gets a value, because the actor may need it even if the critic did not. It is a
    copy of the row `copied`.
    """
    references = []
    for of_same_rank in zip(*results.values(), strict=True):
        merged = {row: value for values in of_same_rank for row, value in (values or {}).items()}
        if copied in merged:
            merged.setdefault(filler, merged[copied])
        references.append(ray.put(merged))
    return references


class CriticValues:
    """The values for an actor rank's samples, gathered from whichever critic ranks computed them."""

    def __init__(self, rank: FrameworkRank, by_rank: Sequence[ray.ObjectRef]) -> None:
        self._rank = rank
        self._by_rank = by_rank

    def get(self, name: str) -> list[Tensor]:
        peers = dist.get_process_group_ranks(mpu.get_data_parallel_group(with_context_parallel=False))
        by_row: dict[int, Tensor] = {}
        for values in ray.get([self._by_rank[rank] for rank in peers], timeout=self._rank.timeouts.progress_s):
            by_row.update(values)
        return [by_row[row] for row in self._rank.rows]
