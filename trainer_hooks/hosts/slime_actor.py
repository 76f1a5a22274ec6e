"""slime's train actor as a rank of a trainer cell."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import ray
import torch
from slime.utils.routing_replay import RoutingReplay
from slime.utils.tensor_backper import TensorBackuper

from megatron_rollout.distributed.cross_world import end_waits
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.refit.checksums import tensor_checksum
from trainer_hooks.hosts import hooks
from trainer_hooks.hosts.rank import HostRank, OverCells
from trainer_hooks.hosts.slime_weights import EngineHandles, EngineLost


def install(rank: HostRank) -> None:
    """slime's hooks, in the process of `rank`, before its model is built."""
    from slime.backends.megatron_utils import actor, model
    from slime.observability import logging_utils, train_metric_utils
    from slime.utils import distributed_utils

    forward_only = actor.forward_only
    contribution = train_metric_utils.rollout_log_metric_contribution
    reduce_log = train_metric_utils.gather_and_reduce_log_dict

    def contribution_over_cells(total: float, *, dp_size: int, **options: Any) -> Any:
        return contribution(total, dp_size=dp_size * rank.num_cells, **options)

    def reduce_log_over_cells(log: dict[str, Any], **options: Any) -> Any:
        """Each metric is a (sum, count), or a value of which the mean is taken."""
        cells = rank.num_cells
        pairs = torch.tensor([v if isinstance(v, tuple) else (v / cells, 1 / cells) for v in log.values()])
        rank.add_metrics([pairs])
        return reduce_log(dict(zip(log, map(tuple, pairs.tolist()), strict=True)), **options)

    def forward_over_cells(*arguments: Any, **options: Any) -> Any:
        def compute() -> Any:
            return forward_only(*arguments, **options)

        return rank.critic_values(compute) if rank.role == "critic" else compute()

    hooks.install(rank, model)
    hooks.log_once(rank, logging_utils)
    actor.forward_only = forward_over_cells
    train_metric_utils.rollout_log_metric_contribution = contribution_over_cells
    train_metric_utils.gather_and_reduce_log_dict = reduce_log_over_cells
    train_metric_utils.dist = OverCells(rank, metrics=True)
    distributed_utils.dist = OverCells(rank, metrics=False)  # advantage whitening


class SlimeRank(HostRank):
    """A rank of slime's trainer, and how it pushes weights to its own cell's engines only."""

    install = install
    _holds = ()  # the engines that this cell's updater is connected with

    def init(self, args: Any, role: str, **options: Any) -> Any:
        vars(args).setdefault("keep_old_actor", False)  # see `compute_log_prob`
        start = super().init(args, role, **options)
        if role == "critic":  # slime makes backups for policies only
            from slime.backends.megatron_utils.update_weight.common import named_params_and_buffers

            weights = functools.partial(named_params_and_buffers, self.args, self.model)
            create = getattr(TensorBackuper, "create", None)
            self.weights_backuper = create(weights, single_tag=None) if create else TensorBackuper(weights)
        if not hasattr(self.weights_backuper, "copy"):
            self.weights_backuper.copy = self._copy_backup
        return start

    def _copy_backup(self, *, src_tag: str, dst_tag: str) -> None:
        for name, tensor in self.weights_backuper.get(src_tag).items():
            self.weights_backuper.get(dst_tag)[name].copy_(tensor)

    def compute_log_prob(self, *arguments: Any, **options: Any) -> Any:
        """0.4.0 has no --keep-old-actor, by which `_first_policy` has old log-probs computed with the weights of then."""
        switches = self.args.keep_old_actor and self._active_model_tag == "actor"
        if switches:
            self._switch_model("old_actor")
        found = super().compute_log_prob(*arguments, **options)  # type: ignore[misc]
        if switches:
            self._switch_model("actor")
        return found

    def set_rollout_manager(self, rollout_manager: Any) -> None:
        """slime also tells it the layout, which `keep_batches_whole` does not need, and for which a replacement would wait
        until the next rollout is generated (`train_async.py`)."""
        self.rollout_manager = rollout_manager

    def forget_attempt(self) -> None:
        super().forget_attempt()
        RoutingReplay.clear_all()

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        super().pass_over(iterators, num_microbatches)
        for replay in RoutingReplay.all_routing_replays:  # of one router, an entry for each micro-batch
            replay.forward_index += num_microbatches
            replay.backward_index += num_microbatches
        if self.args.enable_mtp_training:  # slime logs this loss also where the process has never taken a step
            from megatron.core.transformer.multi_token_prediction import MTPLossLoggingHelper

            none = torch.zeros(self.args.mtp_num_layers, device=torch.cuda.current_device())
            MTPLossLoggingHelper.tracker.setdefault("values", none)

    def push(self, version: int, engines: Sequence[Any], lock: Any, *columns: Sequence[Any]) -> dict[str, str]:
        """slime's `update_weights`, which sees these engines and no others. version: the one before this update. columns:
        of the engines: GPU counts, GPU offsets within the cell, parallel layouts. Returns checksums of what was sent, by
        name, with --check-weights.

        Raises EngineLost: an engine is dead, not this rank.
        """
        names = [engine._actor_id.hex() for engine in engines]
        new = len(engines) if names != list(self._holds) else 0
        manager, updater = self.rollout_manager, self.weight_updater
        kept, again = self.args.keep_old_actor, updater.weight_version > version  # another cell's push failed
        self.args.keep_old_actor = kept and not again  # its copies have moved on already
        updater.weight_version = version
        found = (engines, lock, new, *columns)
        if not engines:  # more cells than engines: slime still moves its --keep-old-actor copies on in there
            found = ([None], lock, 0, *columns)
            self.weight_updater = SimpleNamespace(
                update_weights=lambda: None, connect_rollout_engines=lambda *_, **__: None
            )
        self.rollout_manager = EngineHandles(found)
        self._holds = ()  # an error in between: connect anew
        checksums: dict[str, str] = {}
        try:
            with self.phase("refit"), self._watched(updater, checksums):
                self.update_weights()
        except ray.exceptions.RayActorError as error:
            raise EngineLost(f"an engine of cell {self.cell} died in a weight update: {error}") from None
        finally:
            self.rollout_manager, self.weight_updater = manager, updater
            self.args.keep_old_actor, updater.weight_version = kept, version
        updater.weight_version = version + 1
        self._holds = tuple(names)
        return checksums

    def leave_engines(self) -> None:
        """This end of the group with its engines. NCCL takes one down only when all ranks of a node do so."""
        if (group := getattr(self.weight_updater, "_model_update_groups", None)) is not None:
            self.weight_updater._model_update_groups = None
            torch.distributed.destroy_process_group(group)

    def set_weight_version(self, version: int) -> None:
        self.weight_updater.weight_version = version

    @contextmanager
    def _watched(self, updater: Any, checksums: dict[str, str]) -> Iterator[None]:
        """Each bucket is progress. After a failure, which may be of one engine, the others do not wait for the rest; over
        NCCL they do, until their own time-out."""
        # to colocated engines, or over the network
        name = "_send_hf_params" if hasattr(updater, "_send_hf_params") else "_update_bucket_weights_from_distributed"
        inner = getattr(updater, name)

        def watched(chunk: Any, *arguments: Any, **options: Any) -> Any:
            self.moved()
            fault_point("refit")
            if self.args.check_weights:
                checksums.update({name: tensor_checksum(tensor) for name, tensor in chunk})
            return inner(chunk, *arguments, **options)

        setattr(updater, name, watched)
        try:
            yield
        except Exception:
            if (group := getattr(updater, "_model_update_groups", None)) is not None:
                end_waits(group)
            raise
        finally:
            setattr(updater, name, inner)
