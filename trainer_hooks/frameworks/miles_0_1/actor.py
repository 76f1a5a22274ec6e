"""The train actor of Miles as a rank of a trainer cell."""

from __future__ import annotations

import functools
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any

import torch
from miles.backends.megatron_utils.ft.types import TrainStepOutcome
from miles.utils.lora import lora_rollout_enabled
from miles.utils.replay_base import all_replay_managers
from ray.actor import ActorHandle

from megatron_rollout.patches import Original, patch, patched
from trainer_hooks.frameworks.cell_data import Metric
from trainer_hooks.frameworks.miles_0_1 import store as miles_store
from trainer_hooks.frameworks.miles_0_1.adapter_push import AdapterPush
from trainer_hooks.frameworks.miles_0_1.lora_rank import LoraRank
from trainer_hooks.frameworks.miles_0_1.targets import ManagerTargets
from trainer_hooks.frameworks.rank import hooks
from trainer_hooks.frameworks.rank.rollout_metrics import RolloutMetrics
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.stored_batch import without_filler_reward
from trainer_hooks.frameworks.trainer_protocols import Batch, DataIterator


def install(rank: FrameworkRank) -> None:
    """Patch Miles in the process of `rank`. Call this before the model is built."""
    groups = ManagerTargets.metric_groups.get()
    group = ManagerTargets.whitening_group.get()
    rollout_metrics = RolloutMetrics(rank)

    @ManagerTargets.get_shard.wrapper()
    def rollout_data_of_cell(original: Original, *arguments: object, **options: object) -> tuple[Batch, object]:
        """Keep the padding sample out of the logged rewards."""
        data, held = original(*arguments, **options)
        return without_filler_reward(data), held

    @ManagerTargets.gather_log_data.wrapper()
    def gather_over_cells(
        original: Original,
        name: str,
        args: Namespace,
        rollout_id: int,
        log: dict[str, Metric],
        reduction_by_key: dict[str, str] | None = None,
    ) -> Any:
        """Average the rollout metrics across cells. Minima and maxima come from the driver."""
        log = rollout_metrics.correct(log)
        extremes = reduction_by_key or {}
        names = [key for key in log if key not in extremes]
        pairs = torch.tensor([_pair(log[key], rank.num_cells) for key in names], dtype=torch.float64)
        rank.add_metrics([pairs])
        summed = dict(zip(names, map(tuple, pairs.tolist()), strict=True))
        return original(name, args, rollout_id, {**log, **summed}, reduction_by_key)

    def sum_metrics(tensor: torch.Tensor, *arguments: object, **options: object) -> None:
        groups.all_reduce(tensor, *arguments, **options)
        rank.add_metrics([tensor])

    def sum_for_whitening(
        tensor: torch.Tensor, process_group: torch.distributed.ProcessGroup, **options: object
    ) -> None:
        group.create(process_group).all_reduce(tensor, process_group, **options)
        rank.sum_for_whitening(tensor)

    hooks.install(rank)
    miles_store.read_shards(rank)
    metrics = SimpleNamespace(all_reduce=sum_metrics, gather_object=groups.gather_object)
    ManagerTargets.metric_groups.replace(metrics, reason="Sum the training metrics across cells.")
    patch(
        ManagerTargets.metric_groups.owner,
        "dist",
        hooks.OverCells(rank, metrics=True),
        reason="The TFLOPS per GPU count the GPUs of all cells.",
    )
    whitening = SimpleNamespace(create=lambda _: SimpleNamespace(all_reduce=sum_for_whitening))
    ManagerTargets.whitening_group.replace(whitening, reason="Whiten the advantages across cells.")


def _pair(value: Metric, cells: int) -> tuple[float, float]:
    """Return one cell's (sum, count) of a metric, for an all-reduce over `cells` cells."""
    if not isinstance(value, tuple):
        return value / cells, 1 / cells
    total, count = value
    # An int counts this cell's samples. A float is the rank's fraction of all rollouts, which is equal in every cell.
    return total, count / cells if isinstance(count, float) else count


class MilesRank(LoraRank):
    """The mixin that makes Miles' train actor a rank of a trainer cell."""

    install = install
    skipped_result: tuple[object, ...] = ({}, float("nan"), TrainStepOutcome.NORMAL)
    #: Miles backs up the weights only if it switches models, but a retried step needs the rollout's initial policy.
    _enable_weight_backup = True

    def new_backups(self, weights: Callable[[], object]) -> Any:
        return ManagerTargets.backups.get()(weights)

    def old_policy(self) -> AbstractContextManager[Any]:
        return patched(self.args, "keep_old_actor", True, reason="A retried rollout keeps its old logprobs.")

    def forget_attempt(self) -> None:
        super().forget_attempt()
        for manager in all_replay_managers:
            manager.clear_all()

    def skip_step(self, iterators: Sequence[DataIterator], num_microbatches: int) -> None:
        super().skip_step(iterators, num_microbatches)
        for manager in all_replay_managers:
            for replay in manager.replays:  # One per MoE router, with an entry per microbatch.
                replay.forward_index += num_microbatches
                replay.backward_index += num_microbatches

    def push(self, version: int, info: object, rollout_manager: ActorHandle) -> None:
        """Send the weights to the engines in `info` as `version + 1`."""
        self.rollout_manager = rollout_manager
        with self._guarded(info) as engines:
            with self._with_adapter(engines.rollout_engines, version + 1), self.pushing(version):
                self.update_weights(engines)

    def _with_adapter(self, engines: Sequence[ActorHandle], version: int) -> AbstractContextManager[None]:
        if not lora_rollout_enabled(self.args):
            return nullcontext()
        if self.args.colocate:
            return self._adapter_push.colocated(engines, version)
        return self._adapter_push.broadcasting(engines)

    @functools.cached_property
    def _adapter_push(self) -> AdapterPush:
        return AdapterPush(self.weight_updater, self._guard)
