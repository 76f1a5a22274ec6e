"""Pass a critic's values to the actor, whose cells may split the batch differently."""

from __future__ import annotations

from collections.abc import Sequence

import ray
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from torch import Tensor

from trainer_hooks.frameworks.rank.state import StatefulRank


class CriticValues:
    """The values for an actor rank's samples, gathered from whichever critic ranks computed them."""

    def __init__(self, rank: StatefulRank, by_rank: Sequence[ray.ObjectRef]) -> None:
        self._rank = rank
        self._by_rank = by_rank

    def get(self, name: str) -> list[Tensor]:
        peers = dist.get_process_group_ranks(mpu.get_data_parallel_group(with_context_parallel=False))
        by_row: dict[int, Tensor] = {}
        for values in ray.get([self._by_rank[rank] for rank in peers], timeout=self._rank.timeouts.progress_s):
            by_row.update(values)
        return [by_row[row] for row in self._rank.rows]
