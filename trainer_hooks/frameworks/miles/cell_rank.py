"""Miles' train actor as a rank of one of our trainer cells."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import ray
import torch
from miles.backends.training_utils.types import TrainStepOutcome
from miles.ray.rollout.train_data_conversion import process_rollout_data_shard
from miles.utils.data import remove_train_output_refs
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from miles.utils.replay_base import all_replay_managers

from megatron_rollout.patches import Original, patch, wrapper_of
from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.supervision.health import Phase
from trainer_hooks.frameworks.batches.cell_data import Metric
from trainer_hooks.frameworks.batches.stored_batch import Shard, without_filler_reward
from trainer_hooks.frameworks.miles.actor import MilesSaves
from trainer_hooks.frameworks.miles.broadcast import reach_remote_servers
from trainer_hooks.frameworks.miles.lora.cells import AdapterCell
from trainer_hooks.frameworks.miles.offloading import RestoringRank
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.rank import hooks
from trainer_hooks.frameworks.rank.rollout_metrics import RolloutMetrics
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.seam.protocols import Batch, DataIterator
from trainer_hooks.frameworks.servers.port_claims import hold_free_port

#: The options in which a cell differs from the whole trainer.
_CELL_OPTIONS = (
    *("actor_num_nodes", "actor_num_gpus_per_node", "world_size", "data_parallel_size"),
    *("distributed_timeout_minutes", "save_retain_interval", "save_debug_train_data"),
)


def _extend_over_cells(rank: FrameworkRank) -> None:
    """Patch what Miles reads or reduces for its whole data-parallel group, beside the gradients."""
    groups, group = MilesTargets.metric_groups.get(), MilesTargets.whitening_group.get()
    rollout_metrics = RolloutMetrics(rank)

    @MilesTargets.read_shard.wrapper()
    def load_shard(original: Original, args: object, shards: Sequence[Shard], dp_rank: int, **_: object) -> Any:
        """Let each rank fetch its own samples from the object store."""
        rank.rows = shards[dp_rank].schedule["partition"]
        header, columns = shards[dp_rank].load(rank.timeouts.progress_s)
        return without_filler_reward(process_rollout_data_shard(args, header | columns)), contextlib.nullcontext()

    @MilesTargets.gather_log_data.wrapper()
    def gather_over_cells(
        original: Original, name: str, args: object, rollout_id: int, log: Batch, reduction_by_key: Any = None
    ) -> Any:
        """Average the rollout metrics across cells. Minima and maxima come from the driver."""
        log = rollout_metrics.correct(log)
        names = [key for key in log if key not in (reduction_by_key or {})]
        pairs = torch.tensor([_sum_and_count(log[key], rank.num_cells) for key in names], dtype=torch.float64)
        rank.add_metrics([pairs])
        summed = dict(zip(names, map(tuple, pairs.tolist()), strict=True))
        return original(name, args, rollout_id, log | summed, reduction_by_key)

    def sum_metrics(tensor: torch.Tensor, *arguments: object, **options: object) -> None:
        groups.all_reduce(tensor, *arguments, **options)
        rank.add_metrics([tensor])

    def sum_for_whitening(tensor: torch.Tensor, process_group: object, **options: object) -> None:
        group.create(process_group).all_reduce(tensor, process_group, **options)
        rank.sum_for_whitening(tensor)

    metrics = SimpleNamespace(all_reduce=sum_metrics, gather_object=groups.gather_object)
    MilesTargets.metric_groups.replace(metrics, reason="Sum the training metrics across cells.")
    whitening = SimpleNamespace(create=lambda _: SimpleNamespace(all_reduce=sum_for_whitening))
    MilesTargets.whitening_group.replace(whitening, reason="Whiten the advantages across cells.")
    all_gpus = hooks.OverCells(rank, metrics=True)
    patch("miles.ray.train_actor", "dist", all_gpus, reason="The TFLOPS per GPU count the GPUs of all cells.")


def _sum_and_count(value: Metric, cells: int) -> tuple[float, float]:
    """Return one cell's part of a metric, for an all-reduce over `cells` cells."""
    if not isinstance(value, tuple):
        return value / cells, 1 / cells
    total, count = value
    # An int counts this cell's samples. A float is the rank's fraction of all rollouts, which is equal in every cell.
    return total, count / cells if isinstance(count, float) else count


class _ConfiguredRank(RestoringRank):
    """Gets the cell's flat options from `FrameworkRank`, and gives Miles its frozen configuration."""

    def init(self, args: Namespace, role: str, **options: Any) -> Any:
        config: Any = self.args
        is_actor = role == "actor"
        for frozen in (config, config.backend):
            frozen.__dict__.update({name: vars(args)[name] for name in _CELL_OPTIONS if name in vars(frozen)})
        return super().init(
            config,
            role,
            with_ref=is_actor and (config.kl_coef != 0 or config.use_kl_loss),
            with_opd_teacher=is_actor and config.use_opd and config.opd_type == "megatron",
            indep_dp_info=IndepDPInfo.create_trivial(),
            indep_dp_store_addr=None,
            **options,
        )


class CellActor(MilesSaves, AdapterCell, _ConfiguredRank):  # type: ignore[misc]
    """The train actor of a trainer cell."""

    skipped_result: tuple[object, ...] = ({}, float("nan"), TrainStepOutcome.NORMAL)
    #: Miles backs up the weights only if it switches models, but a retried step needs the rollout's initial policy.
    _enable_weight_backup = True

    def install(self) -> None:
        hooks.install(self)
        _extend_over_cells(self)
        self.wrap_saves()
        reach_remote_servers(self.args)

    def reserve_rendezvous(self) -> tuple[str, int]:
        """Return the address of the cell's rendezvous. Miles only looks for a free port, which two cells could share."""
        return ray.util.get_node_ip_address(), hold_free_port()

    def parallel_config(self) -> dict[str, int]:
        return dict(self.train_parallel_config)

    def train(self, *arguments: object, **options: object) -> None:
        remove_train_output_refs([super().train(*arguments, **options)])  # A critic's values travel with its vote.

    def _check_loaded_weights(self) -> None:
        if not self.awaits_heal:
            super()._check_loaded_weights()

    def new_backups(self, weights: Callable[[], object]) -> Any:
        return MilesTargets.backups.get()(weights)

    @contextlib.contextmanager
    def old_policy(self) -> Iterator[None]:
        vars(self.args)["keep_old_actor"] = True
        try:
            yield
        finally:
            vars(self.args)["keep_old_actor"] = False

    def forget_attempt(self) -> None:
        super().forget_attempt()
        for chunk in self.model:  # Qwen4's layers queue the n-grams of each micro-batch until its recomputation.
            for module in chunk.modules():
                vars(module).pop("_ple_recompute_fifo", None)

    def skip_step(self, iterators: Sequence[DataIterator], num_microbatches: int) -> None:
        super().skip_step(iterators, num_microbatches)
        for manager in all_replay_managers:
            for replay in manager.replays:  # There is one for each MoE router, with an entry per micro-batch.
                replay.forward_index += num_microbatches
                replay.backward_index += num_microbatches

    def push(self, engines: Any, rollout_id: int | None, export_dir: str | None) -> object:
        """Send the weights to the servers in Miles' `UpdatableEngines`. After a failure, the next update reconnects."""

        def send(original: Original, *arguments: object) -> None:
            """Report each bucket of weights as progress, and their end, which also the ranks that send nothing reach."""
            self.moved()
            fault_point("refit")
            original(*arguments)

        with self.phase(Phase.REFIT), contextlib.ExitStack() as patches:
            for name in ("send_bucket", "after_base_weights"):
                wrapper_of(type(self.weight_updater.protocol), name, until=patches)(send)
            try:
                return self.update_weights(engines, uuid4().hex, rollout_id, export_dir)
            except BaseException:
                self.weight_updater.mark_trainer_stale()
                raise
