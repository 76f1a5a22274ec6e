"""Store and read samples by reference in Miles. See `stored_batch`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from miles.ray.rollout import train_data_conversion
from miles.utils import object_store

from megatron_rollout.patches import Original, patched, require, wrapper_of
from trainer_hooks.frameworks.step_plan import ONE_RANK, StepPlan, dealt_steps, scheduled_steps
from trainer_hooks.frameworks.stored_batch import Put, Shard, store_batch
from trainer_hooks.frameworks.trainer_protocols import Batch

if TYPE_CHECKING:
    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank


def store(args: Namespace, batch: Batch) -> Batch:
    """Put each sample of `batch` into Ray's object store, with the columns that Miles' own split selects."""
    package_shards = require(
        train_data_conversion,
        "_package_shards",
        params=("args", "data", "partitions"),
        reason="Store each sample as a separate object.",
    )

    def package(padded: Batch, put: Put) -> None:
        for shard in package_shards(args, padded, [[row] for row in range(len(padded["tokens"]))]):
            put(shard)

    return store_batch(batch, package, args, plan=lambda: _plan(args, batch), lengths=_lengths(batch))


def _lengths(batch: Batch) -> list[int]:
    """Return each sample's length after Miles' trainer has expanded its media placeholders, as it does for Kimi-K2.5."""
    lengths = [len(tokens) for tokens in batch["tokens"]]
    if "multimodal_train_inputs" not in batch:
        return lengths
    from miles.backends.training_utils import mm_data

    data: Batch = {name: [torch.as_tensor(row) for row in batch[name]] for name in ("tokens", "loss_masks")}
    media = [inputs and dict(inputs) for inputs in batch["multimodal_train_inputs"]]  # Miles adds entries to them.
    data |= {"multimodal_train_inputs": media, "total_lengths": lengths, "response_lengths": batch["response_lengths"]}
    one_rank = SimpleNamespace(cp=SimpleNamespace(size=1))
    with patched(mm_data, "get_parallel_state", lambda: one_rank, reason="Count media tokens outside the trainer."):
        mm_data.expand_multimodal_rollout_data_in_place(data)
    return list(data["total_lengths"])


def _plan(args: Namespace, batch: Batch) -> StepPlan | None:
    """Return the rows of each optimizer step, as Miles would choose them.

    Miles' scheduler does not handle images, or fewer episodes than --global-batch-size. Its plain split is used then.
    """
    if train_data_conversion.can_schedule_on_rollout_side(args, batch, ONE_RANK):
        return scheduled_steps(train_data_conversion.build_dp_schedule, args, batch)

    def deal(ranks: int) -> list[Sequence[int]]:
        shards = train_data_conversion.split_train_data_by_dp_raw(args, {"tokens": batch["tokens"]}, dp_size=ranks)
        return [shard["partition"] for shard in shards]

    return dealt_steps(deal, args, batch)


def store_samples_separately(args: Namespace) -> None:
    """Make this process store each sample of a batch as a separate Ray object. Call this where batches are built.

    Mooncake's object store cannot hold Ray's references, so with Mooncake the driver calls `store` instead.
    """

    @wrapper_of(object_store.RayObjectStore, "put", params=("value", "value_spec"))
    def put_stored(original: Original, backend: object, value: object, value_spec: object = None) -> object:
        """Give the driver only the lengths and references of the samples."""
        if isinstance(value, dict) and "tokens" in value:
            value = store(args, value)
        return original(backend, value, value_spec)


def with_stored_samples(manager: Any) -> type:
    """Derive a class from Miles' rollout manager that stores each sample as a separate object."""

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
