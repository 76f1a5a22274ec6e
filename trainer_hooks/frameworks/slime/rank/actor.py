"""slime's train actor as a rank of a trainer cell."""

from __future__ import annotations

import gc
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import ray
import torch
from ray.actor import ActorHandle
from slime.observability import train_metric_utils
from slime.utils import distributed_utils
from slime.utils.distributed_utils import get_gloo_group
from slime.utils.routing_replay import RoutingReplay

from megatron_rollout.patches import Original, patch, wrapper_of
from megatron_rollout.refit.checksums import tensor_checksum
from megatron_rollout.runtime.device import preload
from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.supervision.health import Phase, first_line
from trainer_hooks.frameworks.batches.stored_batch import Shard, without_filler_reward
from trainer_hooks.frameworks.rank import hooks
from trainer_hooks.frameworks.rank.rollout_metrics import RolloutMetrics
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch, DataIterator
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard, EngineHandles, EngineLost, EngineProxy
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def install(rank: FrameworkRank) -> None:
    """Patch slime in the process of `rank`, before its model is built."""
    rollout_metrics = RolloutMetrics(rank)

    @SlimeTargets.metric_contribution.wrapper()
    def contribution_over_cells(original: Original, total: float, *, dp_size: int, **options: object) -> Any:
        """Count the ranks of all cells in a rollout metric."""
        return original(total, dp_size=dp_size * rank.num_cells, **options)

    @SlimeTargets.reduce_metrics.wrapper()
    def reduce_log_over_cells(original: Original, log: dict[str, Any], **options: object) -> Any:
        """Reduce the rollout metrics across cells. Each is a (sum, count) pair or a value to average."""
        cells = rank.num_cells
        log = rollout_metrics.correct(log)
        pairs = torch.tensor([v if isinstance(v, tuple) else (v / cells, 1 / cells) for v in log.values()])
        rank.add_metrics([pairs])
        return original(dict(zip(log, map(tuple, pairs.tolist()), strict=True)), **options)

    @SlimeTargets.process_rollout_data.wrapper()
    def process_shard(original: Original, rollout_data_ref: Sequence[Any], dp_rank: int, dp_size: int) -> Any:
        """Let each rank fetch its own samples from the object store."""
        shard = rollout_data_ref[dp_rank]
        columns: Batch = {}
        if isinstance(shard, Shard):
            rank.rows = shard.schedule["partition"]
            header, columns = shard.load(rank.timeouts.progress_s)
            rollout_data_ref = [SimpleNamespace(inner=ray.put(header))] * len(rollout_data_ref)
        return original(rollout_data_ref, dp_rank, dp_size) | columns

    hooks.install(rank)
    patch(train_metric_utils, "dist", hooks.OverCells(rank, metrics=True), reason="Training metrics cover all cells.")
    patch(
        distributed_utils,
        "dist",
        hooks.OverCells(rank, metrics=False),
        reason="Advantages are whitened over all cells.",
    )


class SlimeRank(FrameworkRank):
    """A rank of slime's trainer that sends weights only to its own cell's engines."""

    install = install
    passes_values = True
    #: The IDs of the engines that this cell's updater is connected to.
    _holds: tuple[str, ...] = ()

    @staticmethod
    def preload() -> None:
        """Also import the rollout manager's class, which Ray needs to pass this rank the manager's handle."""
        FrameworkRank.preload()
        preload("trainer_hooks.frameworks.slime.rollouts.manager")

    def init(self, args: Namespace, role: str, **options: object) -> Any:
        start = super().init(args, role, **options)
        if role == "actor":
            # Without offloading, slime leaves the reference weights in the model. A heal would send them as the policy.
            if self._active_model_tag != "actor":
                self._switch_model("actor")
            self._guard = EngineGuard(self.weight_updater, 0.8 * self.timeouts.last_cell_s)
            self._guard.install()
        if view(args).train_gc_freeze:  # slime collects all garbage in each offload and onload.
            gc.collect()
            gc.freeze()
        return start

    @ray.method(concurrency_group="health")
    def abort_update(self, reason: str) -> None:
        """Abort the current weight update, if there is one, so that this rank stops waiting for its servers."""
        if Phase.REFIT in self._phases:
            self._guard.fail(TimeoutError(reason))

    def _get_rollout_data(self, *arguments: object) -> Batch:
        data = super()._get_rollout_data(*arguments)  # type: ignore[misc]
        self.rows = data.get("partition", self.rows)  # Otherwise `process_shard` has noted it.
        return without_filler_reward(data)

    def new_backups(self, weights: Callable[[], object]) -> Any:
        return SlimeTargets.backups.get()(weights)

    def old_policy(self) -> AbstractContextManager[Any]:
        def compute_with_old_policy(original: Original, *arguments: object, **options: object) -> object:
            """Keep the old logprobs of a retried rollout. The passes of other models have a prefix."""
            if options.get("store_prefix"):
                return original(*arguments, **options)
            self._switch_model("old_actor")  # slime switches back after this pass.
            return original(*arguments, **options)

        patches = ExitStack()
        wrapper_of(self, "compute_log_prob", until=patches)(compute_with_old_policy)
        return patches

    def set_rollout_manager(self, rollout_manager: ActorHandle) -> None:
        """Store the rollout manager's handle. Calling it, as slime does, would block a replacement in async generation."""
        self.rollout_manager = rollout_manager

    def forget_attempt(self) -> None:
        super().forget_attempt()
        RoutingReplay.clear_all()

    def skip_step(self, iterators: Sequence[DataIterator], num_microbatches: int) -> None:
        super().skip_step(iterators, num_microbatches)
        for replay in RoutingReplay.all_routing_replays:  # Each router has one entry per micro-batch.
            replay.forward_index += num_microbatches
            replay.backward_index += num_microbatches

    def push(self, version: int, engines: Sequence[ActorHandle | None], *columns: Sequence[Any]) -> dict[str, str]:
        """Run slime's `update_weights` for the given engines, and leave them paused.

        Args:
            version: The weight version before this update.
            engines: Engine handles, colocated ones first. A dead colocated engine is None.
            *columns: The engines' GPU counts, GPU offsets within the cell, and parallel configurations.

        Returns:
            With --check-weights, the checksum of each tensor that was sent.

        Raises:
            EngineLost: An engine failed.
        """
        if not engines:
            self._holds = ()
            self.set_weight_version(version + 1)
            return {}
        _, gpu_offsets, *_ = columns
        size = self.args.actor_num_nodes * self.args.actor_num_gpus_per_node
        remote = [engine for engine, offset in zip(engines, gpu_offsets, strict=True) if offset >= size]
        # With offloading, slime destroys every process group after the update, including that with remote engines.
        leaving = remote if self.args.offload_train else []
        actor_ids = tuple("" if engine is None else engine._actor_id.hex() for engine in engines)
        num_new = len(engines) if actor_ids != self._holds else 0
        proxies = [EngineProxy(engine) for engine in engines]
        manager = EngineHandles((proxies, self._guard.lock, num_new, *columns))
        updater = self.weight_updater
        checksums: dict[str, str] = {}
        self._holds = ()  # Reconnect after any error.
        self._guard.error = None
        try:
            with (
                self._updating_from(version, manager),
                self.phase("refit"),
                self._watched(updater, checksums, leaving),
            ):
                self.update_weights()
                torch.distributed.barrier(group=get_gloo_group())  # No rank may report a failure long before its peers.
        except ray.exceptions.RayActorError as error:
            self._guard.error = error
        updater.weight_version = version + 1
        if self._guard.error is not None:
            raise EngineLost(
                f"an engine of cell {self.cell} failed in a weight update: {first_line(self._guard.error)}"
            )
        self._holds = () if leaving else actor_ids
        return checksums

    @contextmanager
    def _updating_from(self, version: int, manager: EngineHandles) -> Iterator[None]:
        """Make slime's `update_weights` ask `manager` for the engines, and send `version + 1`."""
        real_manager = self.rollout_manager
        self.rollout_manager = manager
        self.set_weight_version(version)
        try:
            yield
        finally:
            self._guard.lock.unlock()
            self.rollout_manager = real_manager
            self.set_weight_version(version)

    def leave_engines(self) -> None:
        """Destroy this end of the process group with the engines, so that the next update reconnects."""
        self._holds = ()
        self._guard.disconnect()

    def set_weight_version(self, version: int) -> None:
        self.weight_updater.weight_version = version

    @contextmanager
    def _watched(
        self, updater: object, checksums: dict[str, str], leaving: Sequence[ActorHandle] = ()
    ) -> Iterator[None]:
        """Patch `updater` to report each bucket as progress, and to disconnect from the engines `leaving` after the last.

        On an error, the update is aborted so that the engines are unblocked.
        """
        name = "_send_hf_params" if hasattr(updater, "_send_hf_params") else "_update_bucket_weights_from_distributed"

        def send_bucket(
            send: Original, chunk: Sequence[tuple[str, torch.Tensor]], *more: object, **named: object
        ) -> Any:
            """Count each bucket of weights as progress."""
            self.moved()
            fault_point("refit")
            if self.args.check_weights:
                checksums.update({name: tensor_checksum(tensor) for name, tensor in chunk})
            return send(chunk, *more, **named)

        def update_and_leave(update: Original) -> None:
            """Let the engines leave a process group before slime destroys it."""
            update()
            if leaving:
                self._guard.disconnect(leaving)

        with ExitStack() as patches:
            wrapper_of(updater, name, until=patches)(send_bucket)
            wrapper_of(updater, "update_weights", until=patches)(update_and_leave)
            try:
                yield
            except Exception:
                self._guard.abort()
                raise
