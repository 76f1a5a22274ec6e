"""slime's train actor as a rank of a trainer cell."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import ray
import torch
from slime.utils.distributed_utils import get_gloo_group
from slime.utils.routing_replay import RoutingReplay
from slime.utils.tensor_backper import TensorBackuper

from megatron_rollout.fault_injection import fault_point
from megatron_rollout.patches import patch, patched
from megatron_rollout.refit.checksums import tensor_checksum
from trainer_hooks.cells.health import first_line
from trainer_hooks.frameworks import hooks
from trainer_hooks.frameworks.slime.version import is_v0_4
from trainer_hooks.frameworks.slime.weights import CellLock, EngineGuard, EngineHandles, EngineLost, EngineProxy
from trainer_hooks.frameworks.stored_batch import read_shards
from trainer_hooks.frameworks.train_actor import FrameworkRank, OverCells


def install(rank: FrameworkRank) -> None:
    """Patch slime in the process of `rank`, before its model is built."""
    from slime.backends.megatron_utils import actor, model
    from slime.observability import logging_utils, train_metric_utils
    from slime.utils import distributed_utils

    def contribution_over_cells(total: float, *, dp_size: int, **options: Any) -> Any:
        return contribution(total, dp_size=dp_size * rank.num_cells, **options)

    def reduce_log_over_cells(log: dict[str, Any], **options: Any) -> Any:
        """Reduce metrics, each of which is a (sum, count) pair or a value to average."""
        cells = rank.num_cells
        pairs = torch.tensor([v if isinstance(v, tuple) else (v / cells, 1 / cells) for v in log.values()])
        rank.add_metrics([pairs])
        return reduce_log(dict(zip(log, map(tuple, pairs.tolist()), strict=True)), **options)

    def forward_over_cells(*arguments: Any, **options: Any) -> Any:
        def compute() -> Any:
            return forward_only(*arguments, **options)

        return rank.critic_values(compute) if rank.role == "critic" else compute()

    hooks.install(rank, model)
    read_shards(rank, actor)
    hooks.log_once(rank, logging_utils)
    forward_only = patch(actor, "forward_only", forward_over_cells, reason="A critic's values survive its cell.")
    contribution = patch(
        train_metric_utils,
        "rollout_log_metric_contribution",
        contribution_over_cells,
        params=("dp_size",),
        reason="Rollout metrics are averaged over all cells.",
    )
    reduce_log = patch(
        train_metric_utils,
        "gather_and_reduce_log_dict",
        reduce_log_over_cells,
        reason="Rollout metrics are averaged over all cells.",
    )
    patch(train_metric_utils, "dist", OverCells(rank, metrics=True), reason="Training metrics cover all cells.")
    patch(distributed_utils, "dist", OverCells(rank, metrics=False), reason="Advantages are whitened over all cells.")


class SlimeRank(FrameworkRank):
    """A rank of slime's trainer that sends weights only to its own cell's engines."""

    install = install
    #: The IDs of the engines that this cell's updater is connected to.
    _holds: tuple[str, ...] = ()

    def init(self, args: Any, role: str, **options: Any) -> Any:
        vars(args).setdefault("keep_old_actor", False)  # `compute_log_prob` explains this default.
        start = super().init(args, role, **options)
        if role == "critic":  # slime backs up only the actor's weights.
            from slime.backends.megatron_utils.update_weight.common import named_params_and_buffers

            weights = functools.partial(named_params_and_buffers, self.args, self.model)
            create = getattr(TensorBackuper, "create", None)
            self.weights_backuper = create(weights, single_tag=None) if create else TensorBackuper(weights)
        else:
            # Without offloading, slime leaves the reference weights in the model. A heal would send them as the policy.
            if self._active_model_tag != "actor":
                self._switch_model("actor")
            self._guard = EngineGuard(self.weight_updater, 0.8 * self.timeouts.last_cell_s)
            self._engine_lock = CellLock()
            if not is_v0_4():
                self._guard.install()
        if not hasattr(self.weights_backuper, "copy"):
            self.weights_backuper.copy = self._copy_backup
        return start

    def _copy_backup(self, *, src_tag: str, dst_tag: str) -> None:
        for name, tensor in self.weights_backuper.get(src_tag).items():
            self.weights_backuper.get(dst_tag)[name].copy_(tensor)

    def compute_log_prob(self, *arguments: Any, **options: Any) -> Any:
        """Emulate --keep-old-actor, which a retried rollout needs for its old logprobs and slime 0.4.0 lacks."""
        switches = self.args.keep_old_actor and self._active_model_tag == "actor"
        if switches:
            self._switch_model("old_actor")
        found = super().compute_log_prob(*arguments, **options)  # type: ignore[misc]
        if switches:
            self._switch_model("actor")
        return found

    def set_rollout_manager(self, rollout_manager: Any) -> None:
        """Store the handle. Calling the manager, as slime does, would block a replacement during async generation."""
        self.rollout_manager = rollout_manager

    def forget_attempt(self) -> None:
        super().forget_attempt()
        RoutingReplay.clear_all()

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        super().pass_over(iterators, num_microbatches)
        for replay in RoutingReplay.all_routing_replays:  # Each router has one entry per micro-batch.
            replay.forward_index += num_microbatches
            replay.backward_index += num_microbatches
        if self.args.enable_mtp_training:  # slime logs the MTP loss even if this process has taken no step.
            from megatron.core.transformer.multi_token_prediction import MTPLossLoggingHelper

            none = torch.zeros(self.args.mtp_num_layers, device=torch.cuda.current_device())
            MTPLossLoggingHelper.tracker.setdefault("values", none)

    def push(self, version: int, engines: Sequence[Any], lock: Any, *columns: Sequence[Any]) -> dict[str, str]:
        """Run slime's `update_weights` for the given engines, and leave them paused.

        Args:
            version: The weight version before this update.
            engines: Engine handles, colocated ones first. A dead colocated engine is None.
            lock: The lock that serializes the broadcasts of this cell's pipeline stages. None selects a `CellLock`.
            *columns: The engines' GPU counts, GPU offsets within the cell, and parallel configurations.

        Returns:
            With --check-weights, the checksum of each tensor that was sent.

        Raises:
            EngineLost: An engine failed.
        """
        lock = self._engine_lock if lock is None else lock
        names = ["" if engine is None else engine._actor_id.hex() for engine in engines]
        size = self.args.actor_num_gpus_per_node
        remote = [engine for engine, offset in zip(engines, columns[1], strict=True) if offset >= size]
        # With offloading, slime destroys every process group after the update, including that with remote engines.
        leaving = remote if self.args.offload_train else []
        new = len(engines) if names != list(self._holds) else 0
        manager, updater = self.rollout_manager, self.weight_updater
        kept, again = self.args.keep_old_actor, updater.weight_version > version  # `again` marks a retry.
        self.args.keep_old_actor = kept and not again  # The first try already rotated the backups.
        updater.weight_version = version
        found: tuple[Any, ...] = ([EngineProxy(engine) for engine in engines], lock, new, *columns)
        if not engines:  # slime must still rotate its --keep-old-actor backups.
            found = ([None], lock, 0, *columns)
            self.weight_updater = SimpleNamespace(
                update_weights=lambda: None, connect_rollout_engines=lambda *_, **__: None
            )
        self.rollout_manager = EngineHandles(found)
        self._holds = ()  # Reconnect after any error.
        checksums: dict[str, str] = {}
        self._guard.error = None
        try:
            with self.phase("refit"), self._watched(updater, checksums, leaving):
                self.update_weights()
                torch.distributed.barrier(group=get_gloo_group())  # No rank may report a failure long before its peers.
        except ray.exceptions.RayActorError as error:
            self._guard.error = error
        finally:
            self._engine_lock.unlock()
            self.rollout_manager, self.weight_updater = manager, updater
            self.args.keep_old_actor, updater.weight_version = kept, version
        updater.weight_version = version + 1
        if self._guard.error is not None:
            raise EngineLost(
                f"an engine of cell {self.cell} failed in a weight update: {first_line(self._guard.error)}"
            )
        self._holds = () if leaving else tuple(names)
        return checksums

    def leave_engines(self) -> None:
        """Destroy this end of the process group with the engines, so that the next update reconnects."""
        self._holds = ()
        self._guard.disconnect()

    def set_weight_version(self, version: int) -> None:
        self.weight_updater.weight_version = version

    @contextmanager
    def _watched(self, updater: Any, checksums: dict[str, str], leaving: Sequence[Any] = ()) -> Iterator[None]:
        """Count each bucket as progress, disconnect from `leaving` after the last, and unblock the engines on errors."""
        name = "_send_hf_params" if hasattr(updater, "_send_hf_params") else "_update_bucket_weights_from_distributed"

        def send_bucket(chunk: Any, *arguments: Any, **options: Any) -> Any:
            self.moved()
            fault_point("refit")
            if self.args.check_weights:
                checksums.update({name: tensor_checksum(tensor) for name, tensor in chunk})
            return send(chunk, *arguments, **options)

        def update_and_leave() -> None:
            update()
            if leaving:
                self._guard.disconnect(leaving)

        with (
            patched(updater, name, send_bucket, reason="Each bucket of weights counts as progress.") as send,
            patched(
                updater,
                "update_weights",
                update_and_leave,
                reason="Engines leave a process group before slime destroys it.",
            ) as update,
        ):
            try:
                yield
            except Exception:
                self._guard.abort()
                raise
