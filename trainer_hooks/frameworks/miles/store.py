"""Store and read samples by reference in Miles v0.1.0 and later. See `stored_batch`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from miles.ray.rollout import train_data_conversion
from miles.utils import object_store

from megatron_rollout.patches import Original, require, wrapper_of
from trainer_hooks.frameworks.step_plan import ONE_RANK, StepPlan, dealt_steps, scheduled_steps
from trainer_hooks.frameworks.stored_batch import Put, Shard, store_batch
from trainer_hooks.frameworks.trainer_protocols import Batch

if TYPE_CHECKING:
    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank


def store(args: Namespace, batch: Batch) -> Batch:
    """Store the samples of `batch` with the columns that Miles' own split selects."""
    package_shards = require(
        train_data_conversion,
        "_package_shards",
        params=("args", "data", "partitions"),
        reason="Store each sample as a separate object.",
    )

    def package(padded: Batch, put: Put) -> None:
        for shard in package_shards(args, padded, [[row] for row in range(len(padded["tokens"]))]):
            put(shard)

    return store_batch(batch, package, args, plan=lambda: _plan(args, batch))


def _plan(args: Namespace, batch: Batch) -> StepPlan | None:
    """Return Miles' steps. It has no schedule for images, or for fewer episodes than --global-batch-size."""
    if train_data_conversion.can_schedule_on_rollout_side(args, batch, ONE_RANK):
        return scheduled_steps(train_data_conversion.build_dp_schedule, args, batch)

    def deal(ranks: int) -> list[Sequence[int]]:
        shards = train_data_conversion.split_train_data_by_dp_raw(args, {"tokens": batch["tokens"]}, dp_size=ranks)
        return [shard["partition"] for shard in shards]

    return dealt_steps(deal, args, batch)


def store_samples_separately(args: Namespace) -> None:
    """Patch the process that builds batches. Mooncake cannot hold Ray's references, so there the driver calls `store`."""

    @wrapper_of(object_store.RayObjectStore, "put", params=("value", "value_spec"))
    def put_stored(original: Original, backend: object, value: object, value_spec: object = None) -> object:
        """Give the driver only the lengths and references of the samples."""
        if isinstance(value, dict) and "tokens" in value:
            value = store(args, value)
        return original(backend, value, value_spec)


def with_stored_samples(manager: Any) -> type:
    """Derive the rollout manager class of Miles v0.1.0."""

    class Manager(manager):
        def __init__(self, args: Namespace, *rest: object, **options: object) -> None:
            store_samples_separately(args)
            super().__init__(args, *rest, **options)

    return Manager


def read_shards(rank: FrameworkRank) -> None:
    """Let Miles' trainer accept one `Shard` per data-parallel rank."""
    from miles.backends.training_utils import data

    @wrapper_of(data, "process_rollout_data", params=("args", "rollout_data_ref", "dp_rank"))
    def process_shard(
        original: Original, args: Namespace, rollout_data_ref: Any, dp_rank: int, *rest: object, **options: object
    ) -> Any:
        """Let each rank fetch its own samples from the object store."""
        shard = rollout_data_ref[dp_rank]
        if not isinstance(shard, Shard):
            return original(args, rollout_data_ref, dp_rank, *rest, **options)
        rank.rows = shard.schedule["partition"]
        header, columns = shard.load(rank.timeouts.progress_s)
        return train_data_conversion.process_rollout_data_shard(args, header | columns), nullcontext()
