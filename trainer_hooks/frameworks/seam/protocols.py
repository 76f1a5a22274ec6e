"""What the shared code needs from a framework's objects."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup
    from torch import Tensor

#: A training batch by column. The frameworks and users' functions add columns of any type.
type Batch = dict[str, Any]
#: The placement group, and the bundle and the GPU index of each rank.
type Placement = tuple[PlacementGroup | None, Sequence[int], Sequence[int | None]]
#: The rows of each data-parallel rank, its micro-batches as positions in those rows, and the micro-batches per rank and
#: the global batch size of each step.
type DpSchedule = tuple[list[list[int]], list[list[list[int]]], list[int], list[int]]
#: Writes metrics to the trackers, given (options, metrics, name of the step metric).
type LogMetrics = Callable[[Namespace, dict[str, float], str], None]


class BuildDpSchedule(Protocol):
    """The `build_dp_schedule` function of slime and Miles. It asserts that the samples suffice for all ranks."""

    def __call__(
        self,
        args: Namespace,
        config: Mapping[str, int],
        total_lengths: list[int],
        /,
        *,
        global_batch_size: int,
        rollout_indices: list[int],
    ) -> DpSchedule: ...


class WeightBackups(Protocol):
    """The train actor's copies of the weights in CPU memory, by tag ("actor", "ref", "old_actor", ...)."""

    _backups: dict[str, dict[str, Tensor]]

    @property
    def backup_tags(self) -> Iterable[str]: ...

    def get(self, tag: str) -> dict[str, Tensor]: ...

    def backup(self, tag: str) -> None: ...

    def restore(self, tag: str) -> None: ...


class DataIterator(Protocol):
    """Yields a rank's micro-batches, starting with number `offset`."""

    offset: int


class ServerGroupConfig(Protocol):
    """An entry of --sglang-config. `worker_type` is a string or an enum of strings, and `overrides` has SGLang's options."""

    worker_type: object
    num_gpus_per_engine: int
    overrides: dict[str, Any]


class GeneratedSample(Protocol):
    """The frameworks' `Sample`. `weight_versions` has one entry for each reply that is part of the response."""

    weight_versions: list[str]
    response_length: int
    loss_mask: list[int] | None
    remove_sample: bool


def flattened(samples: Iterable[object]) -> Iterator[GeneratedSample]:
    """Yield the samples of nested groups."""
    for sample in samples:
        if isinstance(sample, list):
            yield from flattened(sample)
        elif hasattr(sample, "weight_versions"):
            yield sample  # type: ignore[misc]
