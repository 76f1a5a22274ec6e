"""Store a batch of Miles by its samples, with the optimizer steps that Miles would take on it. See `stored_batch`."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from miles.backends.training_utils.data import multimodal
from miles.ray.rollout import train_data_conversion as conversion
from miles.utils.dp_schedule import TrainParallelConfig, build_dp_schedule

from megatron_rollout.patches import patched
from trainer_hooks.frameworks.batches.step_plan import StepPlan, dealt_steps, scheduled_steps
from trainer_hooks.frameworks.batches.stored_batch import Put, store_batch
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.seam.protocols import Batch

#: In the driver, the stored batch of each rollout that is generated and not yet trained.
stored_batches: dict[int, Batch] = {}
#: The entries of Miles' shards that say how much of the batch it trains. Its metrics are means over those.
_TRAINED_AMOUNTS = ("num_trained_rollouts", "num_scored_rollouts", "trained_seq_lens")


def build_schedule(args: Namespace, sizes: Mapping[str, Any], *arguments: Any, **options: Any) -> Any:
    """Call Miles' `build_dp_schedule` as a `BuildDpSchedule`."""
    config = TrainParallelConfig(**{"independent_dp": False, "supports_precomputed_schedule": True, **sizes})
    return build_dp_schedule(args, config, *arguments, **options)[:4]


def store(args: Namespace, config: Any, batch: Batch, whole_trainer: Any) -> Batch:
    """Put each sample into Ray's object store, and return the driver's small batch.

    Miles' own split for the `whole_trainer` decides which samples are omitted because they have no gradient. It reads
    the frozen `config`, and we read the flat `args`.
    """
    shards = []
    with contextlib.suppress(
        AssertionError, ValueError
    ):  # Cells also train what Miles could not divide among its ranks.
        shards = conversion.split_train_data_by_dp(config, dict(batch), whole_trainer)
    amounts = {name: shard[name] for shard in shards[:1] for name in _TRAINED_AMOUNTS if name in shard}
    trained = {row for shard in shards for row in shard["partition"]}

    def package(padded: Batch, put: Put) -> None:
        for shard in MilesTargets.package_shards.get()(config, padded, [[row] for row in range(len(padded["tokens"]))]):
            put(shard)

    def plan() -> StepPlan | None:
        steps = _all_steps(args, batch, whole_trainer)
        if steps is None or "trained_seq_lens" not in amounts:
            return steps
        return steps._replace(omitted=[[row for row in rows if row not in trained] for rows in steps.rows])

    return store_batch(batch, package, args, plan=plan, lengths=_trained_lengths(batch), entries=amounts)


def _all_steps(args: Namespace, batch: Batch, whole_trainer: Any) -> StepPlan | None:
    """Miles' scheduler does not handle images, or fewer episodes than a step needs. Its plain split is used then."""
    if conversion.can_precompute_dp_schedule(args, batch, whole_trainer):
        return scheduled_steps(build_schedule, args, batch)

    def deal(ranks: int) -> list[Sequence[int]]:
        every_row = Namespace(balance_data=args.balance_data, use_dynamic_batch_size=False)
        shards = conversion.split_train_data_by_dp_raw(every_row, {"tokens": batch["tokens"]}, dp_size=ranks)
        return [shard["partition"] for shard in shards]

    return dealt_steps(deal, args, batch)


def _trained_lengths(batch: Batch) -> list[int]:
    """Return each sample's length after Miles' trainer has expanded its media placeholders, as it does for Kimi-K2.5."""
    lengths = [len(tokens) for tokens in batch["tokens"]]
    if "multimodal_train_inputs" not in batch:
        return lengths
    data: Batch = {name: [torch.as_tensor(row) for row in batch[name]] for name in ("tokens", "loss_masks")}
    media = [inputs and dict(inputs) for inputs in batch["multimodal_train_inputs"]]  # Miles adds entries to them.
    data |= {"multimodal_train_inputs": media, "total_lengths": lengths, "response_lengths": batch["response_lengths"]}
    one_rank = SimpleNamespace(cp=SimpleNamespace(size=1))
    with patched(multimodal, "get_parallel_state", lambda: one_rank, reason="Count media tokens outside the trainer."):
        multimodal.expand_multimodal_rollout_data_in_place(data)
    return list(data["total_lengths"])
