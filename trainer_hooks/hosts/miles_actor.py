"""Miles' own train actor as a rank of a trainer cell. Miles starts it by its name, from `miles_trainer.py`.

Tested against the commit in `trainer_hooks/miles.py`. (The package miles-rl is older: `miles_cells.py`.)
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch
from miles.backends.megatron_utils.ft.types import TrainStepOutcome
from miles.utils.replay_base import all_replay_managers

from megatron_rollout.fault_injection import fault_point
from trainer_hooks.hosts import hooks
from trainer_hooks.hosts.miles_weights import Actor
from trainer_hooks.hosts.rank import HostRank, cell_actor


def install(rank: HostRank) -> None:
    """Miles' hooks, in the process of `rank`, before its model is built."""
    from miles.backends.megatron_utils import actor, model
    from miles.backends.training_utils import log_utils
    from miles.utils import distributed_utils
    from miles.utils.tracking_utils import tracking

    gather_log_data, get_rollout_data = log_utils.gather_log_data, actor.get_rollout_data
    groups, group = log_utils.MultiPGUtil, distributed_utils.GeneralPGUtil

    def rollout_data_of_cell(args: Any, *arguments: Any, **options: Any) -> Any:
        data, held = get_rollout_data(args, *arguments, **options)
        if "raw_reward" in data:  # of the whole batch: without the filler
            data["raw_reward"] = data["raw_reward"][:-1]
        return data, held

    def gather_over_cells(
        name: str, args: Any, rollout_id: int, log: dict[str, Any], reduction_by_key: dict[str, str] | None = None
    ) -> Any:
        """Each metric is a (sum, count), or a value of which the mean is taken. Extremes stay those of the first cell."""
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
    hooks.log_once(rank, tracking)
    actor.get_rollout_data = rollout_data_of_cell
    log_utils.gather_log_data = gather_over_cells
    log_utils.MultiPGUtil = SimpleNamespace(all_reduce=sum_metrics, gather_object=groups.gather_object)
    distributed_utils.GeneralPGUtil = SimpleNamespace(create=lambda _: SimpleNamespace(all_reduce=sum_for_whitening))


def _pair(value: Any, cells: int) -> tuple[float, float]:
    """(sum, count) of one cell, to be summed over `cells`."""
    total, count = value if isinstance(value, tuple) else (value / cells, 1 / cells)
    # a count of samples is an int; else it is this rank's share of all rollouts, as in every other cell
    return total, count / cells if isinstance(value, tuple) and isinstance(count, float) else count


class MilesRank(HostRank):
    install = install
    passed = ({}, float("nan"), TrainStepOutcome.NORMAL)
    #: Miles keeps a backup of the weights only where it switches models; a step that is done again needs the first policy.
    _enable_weight_backup = True

    def forget_attempt(self) -> None:
        super().forget_attempt()
        for manager in all_replay_managers:
            manager.clear_all()

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        super().pass_over(iterators, num_microbatches)
        for manager in all_replay_managers:
            for replay in manager.replays:  # of one router, an entry for each micro-batch
                replay.forward_index += num_microbatches
                replay.backward_index += num_microbatches

    def wake_up(self, *arguments: Any) -> None:
        """Miles brings back the weights when it trains. Others may need them before."""
        slept = not self._awake
        super().wake_up(*arguments)
        if slept:
            self._switch_model("actor")

    def push(self, version: int, info: Any) -> int:
        """Miles' `update_weights`, which gives the weights to the engines in `info`; returns their version, one after
        `version`."""
        self.weight_updater.weight_version = version
        with self.phase("refit"), self._watched(self.weight_updater):
            pushed: int = self.update_weights(info)
        return pushed

    @contextmanager
    def _watched(self, updater: Any) -> Iterator[None]:
        """Each bucket is progress."""
        name = "_send_base_params" if self.args.colocate else "_update_weight_implementation"
        inner = getattr(updater, name)

        def watched(bucket: Sequence[Any], *arguments: Any) -> Any:
            self.moved()
            fault_point("refit")
            return inner(bucket, *arguments)

        setattr(updater, name, watched)
        try:
            yield
        finally:
            delattr(updater, name)


MilesActor = cell_actor(MilesRank, Actor)
