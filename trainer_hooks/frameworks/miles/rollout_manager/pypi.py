"""Trainer cells for the PyPI package miles-rl 0.0.2."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import ray
import torch
from miles.ray import actor_group, rollout
from ray.actor import ActorHandle

from megatron_rollout.patches import Original, patch, require, wrapper_of
from megatron_rollout.sharding.packing import first_fit_decreasing, schedule_micro_batches
from trainer_hooks.cells.supervision.hardware import Hardware
from trainer_hooks.frameworks.cell_data import CellData, Metric
from trainer_hooks.frameworks.driver.schedule import Schedule
from trainer_hooks.frameworks.launcher.launch import derive_actor
from trainer_hooks.frameworks.miles.push import PushingRank
from trainer_hooks.frameworks.miles.rollout_manager.cells import (
    AsyncGroup,
    Engines,
    ManagedCells,
    RayWithActorClass,
    use_group,
)
from trainer_hooks.frameworks.rank import hooks
from trainer_hooks.frameworks.rank.engine_guard import EngineHandles
from trainer_hooks.frameworks.rank.padding import allow_masked_samples
from trainer_hooks.frameworks.rank.rollout_metrics import RolloutMetrics
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank, cell_actor
from trainer_hooks.frameworks.step_plan import dealt_steps
from trainer_hooks.frameworks.stored_batch import (
    STORED,
    Put,
    read_shards,
    redirected_puts,
    store_batch,
    without_filler_reward,
)
from trainer_hooks.frameworks.trainer_protocols import Batch, Placement

#: The `rollout/` metrics that miles-rl averages over the unmasked tokens of each sample.
_MEANS_OF_TOKENS = ("log_probs", "ref_log_probs", "rollout_log_probs", "returns", "advantages", "values", "entropy")


def install(rank: FrameworkRank) -> None:
    """Patch Miles in the process of `rank`. Call this before the model is built."""
    from megatron.core import parallel_state as mpu
    from miles.backends.megatron_utils import actor, model
    from miles.backends.training_utils import log_utils
    from miles.backends.training_utils.data import DataIterator
    from miles.utils import distributed_utils, tracking_utils

    rollout_metrics = RolloutMetrics(rank, actor)

    def micro_batches_of_cell(args: Namespace, model: object, rollout_data: object) -> Any:
        """Return the micro-batches that the driver scheduled. Miles would assume equally many samples on all ranks."""
        if rank.data is None:
            raise RuntimeError("this trainer cell got a rollout without the driver's micro-batch schedule")
        rank_batches = rank.data.micro_batches[mpu.get_data_parallel_rank(with_context_parallel=False)]
        stages = mpu.get_virtual_pipeline_model_parallel_world_size() or 1
        return [DataIterator(rollout_data, None, rank_batches) for _ in range(stages)], list(rank.data.counts)

    @wrapper_of(actor, "get_rollout_data")
    def rollout_data_of_cell(original: Original, *arguments: object, **options: object) -> Batch:
        """Keep the padding sample out of the logged rewards."""
        return without_filler_reward(original(*arguments, **options))

    @wrapper_of(log_utils, "gather_log_data")
    def gather_over_cells(
        original: Original, name: str, args: Namespace, rollout_id: int, log: dict[str, float]
    ) -> Any:
        """Average the rollout metrics over the samples of all cells. Miles would weight all ranks equally."""
        metrics: dict[str, Metric] = {key: rollout_metrics.without_padding(key) or mean for key, mean in log.items()}
        # Miles has divided these by all of the rank's rows, although padding adds nothing to them.
        samples = sum(rollout_metrics.is_real)
        metrics |= {key: (log[key] * len(rank.rows), samples) for key in _MEANS_OF_TOKENS if key in log}
        if rank.data is not None:
            metrics = rank.data.correct(metrics)
        pairs = [metric if isinstance(metric, tuple) else (metric, 1) for metric in metrics.values()]
        sums = torch.tensor(pairs, dtype=torch.float64)
        rank.add_metrics([sums])
        torch.distributed.all_reduce(sums, group=log_utils.get_parallel_state().intra_dp_cp.gloo_group)
        means = [total / (count or 1) for total, count in sums.tolist()]
        return original(name, args, rollout_id, dict(zip(metrics, means, strict=True)))

    hooks.install(rank, model)
    allow_masked_samples("miles.backends.training_utils.loss")
    read_shards(rank, "miles.backends.training_utils.data")
    hooks.log_once(rank, tracking_utils)
    patch(actor, "get_data_iterator", micro_batches_of_cell, reason="Use the microbatches that the driver scheduled.")
    patch(
        actor, "sync_actor_critic_data", lambda args, data, group: None, reason="The roles train one after the other."
    )
    patch(log_utils, "dist", hooks.OverCells(rank, metrics=True), reason="Sum the training metrics across cells.")
    patch(distributed_utils, "dist", hooks.OverCells(rank, metrics=False), reason="Whiten the advantages across cells.")


class PypiRank(PushingRank):
    """The mixin that makes miles-rl's train actor a rank of a trainer cell."""

    install = install
    _actor_critic_groups = None

    def push(self, version: int, engines: Engines, rollout_manager: ActorHandle) -> None:
        """Send the weights as `version + 1`. Miles gets a stub for its rollout manager, which may be busy with a rollout."""
        with self._guarded(engines) as guarded, self.pushing(version):
            self.rollout_manager = EngineHandles(guarded)
            self.update_weights()


class PypiCells(ManagedCells):
    """Replaces miles-rl's `RayTrainGroup`."""

    shares_gpus = False

    def __init__(self, *arguments: Any, actor_cls: type | None = None, **options: Any) -> None:
        from miles.backends.megatron_utils.actor import MegatronTrainRayActor

        super().__init__(*arguments, **options)
        self.actor_class = cell_actor(PypiRank, actor_cls or MegatronTrainRayActor)

    def _hardware(self) -> Hardware:
        """Track this role's GPUs and, for the actor, the servers'.

        A critic's GPUs lie between those two and are left out.
        """
        if self.args.use_critic:
            group, bundles, gpus = self._pg
            role_gpus = self.size * self.args.num_trainer_cells
            servers = 2 * role_gpus if self.role == "actor" else len(bundles)
            self._pg = group, [*bundles[:role_gpus], *bundles[servers:]], [*gpus[:role_gpus], *gpus[servers:]]
        return super()._hardware()

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        args.use_fault_tolerance = False  # The driver replaces the engines.
        args.enable_weights_backuper = True  # A retried step needs the rollout's initial policy.
        patch(
            actor_group, "ray", RayWithActorClass(self.actor_class), reason="Create the train actors as ranks of cells."
        )
        group = actor_group.RayTrainGroup(args, 1, self.size, places, **self._options)
        made[:] = group._actor_handles
        calls = [actor.init.remote(args, self.role, with_ref=self._options["with_ref"]) for actor in made]
        starts: list[int] = actor_group.ray.get(calls)
        return starts if self.role == "actor" else [self.next_rollout]  # A critic returns nothing.

    def store(self, batch: Batch) -> Batch:
        return _store(self.args, batch)

    def build_micro_batches(
        self, batch: Batch, steps: Sequence[Sequence[int]], global_batch_sizes: Sequence[int], filler: int
    ) -> CellData:
        lengths = batch[STORED].lengths
        ranks = self._config["dp_size"]
        schedule = Schedule(ranks)
        for step in steps:
            by_rank = schedule_micro_batches(self._packed(step, lengths), lengths, ranks=ranks)
            schedule.add_step(
                [[micro_batch or [filler] for micro_batch in rank_batches] for rank_batches in by_rank], filler
            )
        boxes = [batch[STORED].shard(rows) for rows in schedule.partitions]
        return CellData(boxes, schedule.counts, schedule.fillers, micro_batches=schedule.micro_batches)

    def _packed(self, rows: Sequence[int], lengths: Sequence[int]) -> list[list[int]]:
        """Split `rows` into micro-batches by --max-tokens-per-gpu or --micro-batch-size."""
        if not self.args.use_dynamic_batch_size:
            size = self.args.micro_batch_size
            return [list(rows[at : at + size]) for at in range(0, len(rows), size)]
        cap = self.args.max_tokens_per_gpu * self.args.context_parallel_size
        return [[rows[i] for i in micro_batch] for micro_batch in first_fit_decreasing([lengths[i] for i in rows], cap)]


class _PypiGroup(AsyncGroup):
    """The train group for miles-rl, whose scripts start and train the actor and the critic concurrently.

    Here the critic starts second and trains first, as in later versions of Miles.
    """

    _critic: _PypiGroup | None = None

    async def init(self) -> list[Any]:
        return await super().init() if self.cells.role == "actor" else []

    async def connect(self, critic: _PypiGroup) -> None:
        self._critic = critic
        critic.cells.next_rollout = self.cells.next_rollout
        critic.cells.create()

    async def train(self, rollout_id: int, rollout_data: object, external_data: None = None) -> list[ray.ObjectRef]:
        if rollout_id >= self.cells.next_rollout:
            values = self._critic and await self._critic.train(rollout_id, rollout_data)
            self._values = await super().train(rollout_id, rollout_data, values)
        return self._values


def _miles_split() -> Callable[..., object]:
    """Return Miles' own split. `use_trainer_cells` replaces its class by a subclass, whose method calls this one."""
    bases = rollout.RolloutManager.__ray_actor_class__.__mro__[::-1]
    return next(base._split_train_data_by_dp for base in bases if hasattr(base, "_split_train_data_by_dp"))


def _store(args: Namespace, batch: Batch) -> Batch:
    """Store the samples of `batch` and plan its steps, both with Miles' own split."""

    def package(padded: Batch, put: Put) -> None:
        _split(padded, len(padded["tokens"]), put, balances=False)

    def deal(ranks: int) -> list[Sequence[int]]:
        shards: list[Batch] = []
        _split({"tokens": batch["tokens"]}, ranks, shards.append, balances=args.balance_data)
        return [shard["partition"] for shard in shards]

    return store_batch(batch, package, args, plan=lambda: dealt_steps(deal, args, batch))


def _split(batch: Batch, ranks: int, put: Put, *, balances: bool) -> None:
    with redirected_puts(rollout, put):
        _miles_split()(SimpleNamespace(args=SimpleNamespace(balance_data=balances)), batch, ranks)


def _with_whole_batches(manager: type) -> type:
    require(manager, "_split_train_data_by_dp", reason="Only the driver knows which cells are alive.")

    class Manager(manager):
        def _split_train_data_by_dp(self, data: Batch, dp_size: int) -> list[Any]:
            return [rollout.Box(ray.put(_store(self.args, data)))]

    return Manager


def use_trainer_cells(_: Namespace) -> None:
    """Make Miles train in cells. Call this in the driver."""
    derive_actor("miles.ray.placement_group", "RolloutManager", _with_whole_batches)
    use_group(PypiCells, _PypiGroup)
