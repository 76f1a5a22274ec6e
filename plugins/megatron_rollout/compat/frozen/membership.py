"""The refit membership of b584427, for `MegatronGeneration.set_refit_membership`. This code is frozen.

A shard is a rollout cell. A refit group has all trainer ranks first, then the ranks of the surviving shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


class NoSurvivingShards(RuntimeError):
    """No rollout cell is left to refit."""


@dataclass(frozen=True)
class RefitMembership:
    """The ranks of one refit group.

    Attributes:
        train_world_size: The number of trainer ranks, which come first.
        shards: The surviving rollout cells, in ascending order.
        ranks_per_shard: TP x PP of one rollout cell.
    """

    train_world_size: int
    shards: tuple[int, ...]
    ranks_per_shard: int

    def __post_init__(self) -> None:
        if not self.shards:
            raise NoSurvivingShards("a refit group needs at least one surviving shard")
        problems = []
        for name in ("train_world_size", "ranks_per_shard"):
            if getattr(self, name) < 1:
                problems.append(f"{name} must be >= 1, got {getattr(self, name)}")
        if list(self.shards) != sorted(set(self.shards)) or self.shards[0] < 0:
            problems.append(f"shards must be distinct, ascending and >= 0, got {list(self.shards)}")
        if problems:
            raise ValueError("refit membership: " + "; ".join(problems))

    @property
    def generation_world_size(self) -> int:
        return len(self.shards) * self.ranks_per_shard

    @property
    def world_size(self) -> int:
        return self.train_world_size + self.generation_world_size

    @property
    def shard_prefixes(self) -> dict[int, int]:
        """The first generation rank of each surviving shard."""
        return {shard: position * self.ranks_per_shard for position, shard in enumerate(self.shards)}

    def generation_rank(self, shard: int, local_rank: int) -> int:
        """Return the new rank among the generation ranks. Raises KeyError if the shard is no member."""
        if shard not in self.shards:
            raise KeyError(f"shard {shard} does not take part; those that do: {list(self.shards)}")
        if not 0 <= local_rank < self.ranks_per_shard:
            raise IndexError(f"local rank {local_rank} is outside a shard of {self.ranks_per_shard} ranks")
        return self.shard_prefixes[shard] + local_rank

    def group_rank(self, shard: int, local_rank: int) -> int:
        """Return the rank in the whole group, in which the trainer's ranks come first."""
        return self.train_world_size + self.generation_rank(shard, local_rank)

    def rank_offset(self, shard: int) -> int:
        """Return the offset from a `shard` rank's original number to its number in the refit group.

        Original numbers count the ranks of all shards in order, including dead ones.
        """
        return self.group_rank(shard, 0) - shard * self.ranks_per_shard


def plan_membership(
    survivors: Iterable[int], *, num_shards: int, ranks_per_shard: int, train_world_size: int
) -> RefitMembership:
    """Membership of the surviving shards, compacted in order, with every trainer rank.

    Raises NoSurvivingShards if there is none, ValueError for an index outside `num_shards` or a size below 1.
    """
    shards = tuple(sorted(set(survivors)))
    if outside := [shard for shard in shards if not 0 <= shard < num_shards]:
        raise ValueError(f"surviving shards {outside} are outside the {num_shards} shards there are")
    if not shards:
        raise NoSurvivingShards(f"none of the {num_shards} rollout cells survives: there is nothing to refit")
    return RefitMembership(train_world_size, shards, ranks_per_shard)


def ranked_workers[W](workers: Sequence[W], membership: RefitMembership | None) -> list[tuple[W, int, int]]:
    """Return (worker, new generation rank, original rank) for each member, or for all without a membership.

    `workers` lists all ranks in shard order. Raises RuntimeError if it lacks those of a surviving shard.
    """
    if membership is None:
        return [(worker, rank, rank) for rank, worker in enumerate(workers)]
    ranked = []
    for shard, prefix in membership.shard_prefixes.items():
        for local in range(membership.ranks_per_shard):
            original = shard * membership.ranks_per_shard + local
            if original >= len(workers):
                raise RuntimeError(
                    f"rank {local} of shard {shard} is worker {original}, but the group has {len(workers)} workers"
                )
            ranked.append((workers[original], prefix + local, original))
    return ranked
