"""The train actor of Miles v0.1.0 and later as a rank of a trainer cell."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch
from miles.backends.megatron_utils.ft.types import TrainStepOutcome
from miles.utils.replay_base import all_replay_managers

from megatron_rollout.patches import patch
from trainer_hooks.frameworks import hooks
from trainer_hooks.frameworks.miles import store as miles_store
from trainer_hooks.frameworks.miles.push import PushingRank
from trainer_hooks.frameworks.train_actor import FrameworkRank


def install(rank: FrameworkRank) -> None:
    """Patch Miles in the process of `rank`. Call this before the model is built."""
    from miles.backends.megatron_utils import actor, model
    from miles.backends.training_utils import log_utils
    from miles.utils import distributed_utils
    from miles.utils.tracking_utils import tracking

    gather_log_data, get_rollout_data = log_utils.gather_log_data, actor.get_rollout_data
    groups, group = log_utils.MultiPGUtil, distributed_utils.GeneralPGUtil

    def rollout_data_of_cell(args: Any, *arguments: Any, **options: Any) -> Any:
        data, held = get_rollout_data(args, *arguments, **options)
        if "raw_reward" in data:  # It covers the whole batch, whose last row is the padding sample.
            data["raw_reward"] = data["raw_reward"][:-1]
        return data, held

    def gather_over_cells(
        name: str, args: Any, rollout_id: int, log: dict[str, Any], reduction_by_key: dict[str, str] | None = None
    ) -> Any:
        """Reduce metrics that are (sum, count) pairs or means. Minima and maxima remain those of the first cell."""
        cells, extremes = rank.num_cells, reduction_by_key or {}
        names = [key for key in log if key not in extremes]
        pairs = torch.tensor([_pair(log[key], cells) for key in names], dtype=torch.float64)
        rank.add_metrics([pairs])
        summed = dict(zip(names, map(tuple, pairs.tolist()), strict=True))
        return gather_log_data(name, args, rollout_id, {**log, **summed}, reduction_by_key)

    def sum_metrics(tensor: torch.Tensor, *arguments: Any, **options: Any) -> None:
        groups.all_reduce(tensor, *arguments, **options)
        rank.add_metrics([tensor])

    def sum_for_whitening(tensor: torch.Tensor, process_group: Any, **options: Any) -> None:
        group.create(process_group).all_reduce(tensor, process_group, **options)
        rank.sum_over_cells([tensor])

    hooks.install(rank, model)
    miles_store.read_shards(rank)
    hooks.log_once(rank, tracking)
    patch(actor, "get_rollout_data", rollout_data_of_cell, reason="Keep the padding sample out of the logged rewards.")
    patch(log_utils, "gather_log_data", gather_over_cells, reason="Average the rollout metrics across cells.")
    metrics = SimpleNamespace(all_reduce=sum_metrics, gather_object=groups.gather_object)
    patch(log_utils, "MultiPGUtil", metrics, reason="Sum the training metrics across cells.")
    whitening = SimpleNamespace(create=lambda _: SimpleNamespace(all_reduce=sum_for_whitening))
    patch(distributed_utils, "GeneralPGUtil", whitening, reason="Whiten the advantages across cells.")


def _pair(value: Any, cells: int) -> tuple[float, float]:
    """Return one cell's (sum, count) of a metric, for an all-reduce over `cells` cells."""
    total, count = value if isinstance(value, tuple) else (value / cells, 1 / cells)
    # An int counts this cell's samples. A float is the rank's share of all rollouts, which is equal in every cell.
    return total, count / cells if isinstance(value, tuple) and isinstance(count, float) else count


class MilesRank(PushingRank):
    """The mixin that makes Miles' train actor a rank of a trainer cell."""

    install = install
    passed = ({}, float("nan"), TrainStepOutcome.NORMAL)
    #: Miles backs up the weights only if it switches models, but a retried step needs the rollout's initial policy.
    _enable_weight_backup = True

    def forget_attempt(self) -> None:
        super().forget_attempt()
        for manager in all_replay_managers:
            manager.clear_all()

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        super().pass_over(iterators, num_microbatches)
        for manager in all_replay_managers:
            for replay in manager.replays:  # One per MoE router, with an entry per microbatch.
                replay.forward_index += num_microbatches
                replay.backward_index += num_microbatches

    def wake_up(self, *arguments: Any) -> None:
        """Also restore the weights. Miles does so only when it trains, but a heal needs them earlier."""
        slept = not self._awake
        super().wake_up(*arguments)
        if slept:
            self._switch_model("actor")

    def push(self, version: int, info: Any) -> int:
        """Send the weights to the engines in `info` as `version + 1`, and return that version."""
        with self.pushing(version):
            return self.update_weights(info)
