"""A trainer cell's rank that wraps the `MegatronTrainRayActor` of the framework.

`cell_actor` mixes `FrameworkRank` into the framework's class. The patches in `hooks.py` and in the adapter's
own rank then extend the framework's gradient, metric and whitening reductions across cells.
"""

from __future__ import annotations

import contextlib
import os
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import ray
import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from megatron.core.distributed.finalize_model_grads import reset_model_temporary_tensors
from megatron.core.transformer.multi_token_prediction import MTPLossLoggingHelper
from megatron.core.utils import get_model_config
from ray import ObjectRef

from megatron_rollout.distributed.cross_world import survive_peer_failures
from megatron_rollout.runtime.device import preload, synchronize
from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.quorum import Position
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.supervision.health import Phase
from trainer_hooks.frameworks.batches.cell_data import CellData, CellPlace, Skipped
from trainer_hooks.frameworks.checkpoints.record import CheckpointRecord
from trainer_hooks.frameworks.metrics.phases import PHASES
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, faster_flags
from trainer_hooks.frameworks.options.zero_advantages import Obstacle, model_skip_obstacles
from trainer_hooks.frameworks.rank.changed_options import ChangedOptions
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory, GpuMeter
from trainer_hooks.frameworks.rank.mtp_metrics import mtp_sums
from trainer_hooks.frameworks.rank.padding import Padding
from trainer_hooks.frameworks.rank.process import gradients, outwait_other_cells, set_cpu_affinity
from trainer_hooks.frameworks.rank.state import StatefulRank
from trainer_hooks.frameworks.rank.tracking import RankTracker, finish_wandb
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch, DataIterator
from trainer_hooks.frameworks.servers.port_claims import hold_free_port
from trainer_hooks.samples.zero_advantages import means_of_trained


class CriticValues:
    """Fetches the critic's values for an actor rank's samples, from whichever critic ranks computed them."""

    def __init__(self, rank: StatefulRank, by_rank: Sequence[ObjectRef]) -> None:
        self._rank = rank
        self._by_rank = by_rank

    def get(self, name: str) -> list[torch.Tensor]:
        peers = dist.get_process_group_ranks(mpu.get_data_parallel_group(with_context_parallel=False))
        by_row: dict[int, torch.Tensor] = {}
        for values in ray.get([self._by_rank[rank] for rank in peers], timeout=self._rank.timeouts.progress_s):
            by_row.update(values)
        return [by_row[row] for row in self._rank.rows]


class FrameworkRank(StatefulRank):
    """A mixin that precedes the framework's train actor. A subclass's `install(rank)` applies its patches."""

    install: Callable[..., None]
    tracker: RankTracker
    padding: Padding
    record: CheckpointRecord

    #: The framework's current optimizer step.
    step: Position = (-1, -1)
    #: What `train_one_step` returns for a skipped step: metrics and the gradient norm.
    skipped_result: tuple[object, ...] = ({}, float("nan"))
    #: Whether the current step is skipped, because an earlier attempt committed it.
    skipped = False
    data: CellData | None = None
    #: The critic's values for this attempt, and whether the framework's `train` takes them as an argument.
    values: CriticValues | None = None
    passes_values = False
    #: Whether this attempt resumes a rollout that already has committed steps.
    _resumes_rollout = False
    _must_be_finite = False

    @staticmethod
    def preload() -> None:
        """Import what the optimizer and the tokenizer would import during `init`. Warm spares call this."""
        preload("torch._dynamo", "transformers.models.auto.tokenization_auto")

    def _get_current_node_ip_and_free_port(self, start_port: int = 0) -> tuple[str, int]:
        """Reserve the cell's rendezvous port. The framework only looks for a free one, so cells could pick the same."""
        address, _ = super()._get_current_node_ip_and_free_port(start_port)  # type: ignore[misc]
        return address, hold_free_port()

    def init(self, args: Namespace, role: str, **options: Any) -> int:
        """Initialize the framework's actor and prepare it for cross-cell training."""
        place: CellPlace = args.trainer_cell
        args.trainer_cell = place.plain()
        self.begin_process()
        survive_peer_failures()
        outwait_other_cells(args, place.timeouts)
        type(self).install(self)
        # This is opt-in, as it has not run on GPUs.
        self.offloading.defers = os.environ.get("MEGATRON_ROLLOUT_DEFER_OFFLOAD") == "1"
        self.awaits_heal = place.is_replacement
        start = super().init(args, role, **options)  # type: ignore[misc]
        self.awaits_heal = False
        self.changed_options = ChangedOptions(self.args)  # Changes count from here on.
        self.record.restore_schedule(self.opt_param_scheduler)
        device = torch.device("cuda", torch.cuda.current_device()) if place.over_nccl else None
        if device is not None:
            set_cpu_affinity(device.index)
        host = ray.util.get_node_ip_address()
        self.join_cells(role, place.index, dist.get_rank(), place.timeouts, host=host, device=device)
        for chunk in self.model:
            self._must_be_finite |= chunk.ddp_config.check_for_nan_in_grad
            chunk.ddp_config.check_for_nan_in_grad = False  # It would raise on one rank and hang the others.
            self.watch_model(chunk, lockstep=True)
            self.padding.watch(chunk)
        if not place.is_replacement:  # A heal brings it.
            self.restore_reference()
        is_measured = role == "actor" and KEEP_ACTIVATIONS in faster_flags(args) and not place.is_replacement
        self._gpu_meter = GpuMeter(self.model if is_measured else ())
        return start

    def train_cell(
        self, number: int, rollout_id: int, data: Sequence[ObjectRef], external_data: Sequence[ObjectRef] | None = None
    ) -> None:
        """Run the framework's `train` on this cell's shard of a rollout, as attempt `number`.

        Args:
            data: A list with one reference to a `CellData`.
            external_data: With a critic, one reference per rank to its values by row.
        """

        def work() -> None:
            with self.phase(Phase.TRAIN):
                self.data = ray.get(data[0], timeout=self.timeouts.progress_s)
                if self._unfinished:
                    self.forget_attempt()
                elif self.role == "critic":
                    self.weights_backuper.backup("actor")
                self.model[0].config.no_sync_func = None  # The framework asserts this before it sets it.
                self._unfinished = True
                self.values = None if external_data is None else CriticValues(self, external_data)
                external = {"external_data": self.values} if self.values and self.passes_values else {}
                with self._resuming(rollout_id):
                    self.train(rollout_id, self.data.boxes, **external)
                self._unfinished = False

        try:
            with contextlib.suppress(GroupError):  # The vote has reported it. Ray would print a traceback per rank.
                self.attempt(number, work)
        finally:
            self.data = None  # Its references would keep the samples in the object store.

    def parallel_config(self) -> dict[str, int]:
        """Return the parallel sizes on which the framework's micro-batch schedule depends."""
        return self.train_parallel_config

    def skip_obstacles(self) -> list[Obstacle]:
        """Return the reasons why skipping the samples with zero advantage would change this model's training.

        The model's own configuration counts, because a bridge sets up its losses regardless of the options.
        """
        return model_skip_obstacles(self.args, get_model_config(self.model[0]))

    def gpu_memory(self) -> GpuMemory | None:
        """Stop measuring this rank's GPU memory, and return the result."""
        return self._gpu_meter.finish()

    def forget_attempt(self) -> None:
        """Clear the gradients, router counts and MTP metrics that an aborted attempt left in the model."""
        for chunk in self.model:
            chunk.zero_grad_buffer()
        reset_model_temporary_tensors(self.model[0].config, self.model)  # The routers' token counts.
        MTPLossLoggingHelper.tracker.clear()

    @contextlib.contextmanager
    def _resuming(self, rollout_id: int) -> Iterator[None]:
        """Wrap a rollout's training, so that a retry continues after its committed steps without resetting the optimizer."""
        self._resumes_rollout = self.applied is not None and self.applied[0] == rollout_id
        try:
            with contextlib.ExitStack() as resumed:
                if self._resumes_rollout:
                    resumed.enter_context(self._without(["reset_optimizer_states"]))
                if self._resumes_rollout and self.role == "actor":
                    resumed.enter_context(self._first_policy())
                yield
        except GroupError:  # The attempt may have stopped while the reference model computed logprobs.
            self._use_policy()
            raise

    def new_backups(self, weights: Callable[[], object]) -> Any:
        """Return the framework's store of named copies of `weights()`."""
        raise NotImplementedError

    def old_policy(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which the framework computes old logprobs with the weights of the backup "old_actor"."""
        raise NotImplementedError

    @contextlib.contextmanager
    def _first_policy(self) -> Iterator[None]:
        """Within the block, compute old logprobs with the weights from the start of the rollout."""
        backups = self.weights_backuper
        backups._backups["old_actor"] = backups._backups.pop("actor")
        backups.backup("actor")
        try:
            with self.old_policy():
                yield
        except BaseException:
            self._use_policy()
            backups._backups["actor"] = backups._backups["old_actor"]  # The next attempt needs the old policy too.
            raise
        finally:
            backups._backups.pop("old_actor")

    def critic_values(self, compute: Callable[[], Batch]) -> Batch:
        """Call `compute` with the critic's weights from the start of the rollout.

        The values go to the driver with the next vote, because the policy needs them even if this cell dies.
        """
        if not self._resumes_rollout:
            outputs = compute()
        else:
            self.weights_backuper.backup("now")
            self.weights_backuper.restore("actor")
            try:
                outputs = compute()
            finally:
                self.weights_backuper.restore("now")
                self.weights_backuper._backups.pop("now")
        if "values" in outputs:
            self.result = dict(zip(self.rows, [value.cpu() for value in outputs["values"]], strict=True))
        return outputs

    @property
    def fillers(self) -> int:
        """The number of this rank's padding samples in the current step."""
        rank = mpu.get_data_parallel_rank(with_context_parallel=False)
        return 0 if self.data is None else self.data.fillers[self.step[1]][rank]

    @property
    def skipped_samples(self) -> Skipped | None:
        """The samples with zero advantage that are left out of the current rollout, or None."""
        return None if self.data is None else self.data.skipped

    @property
    def part(self) -> float:
        """This cell's weight for losses that are averaged over micro-batches, in the current step. See `CellData.parts`."""
        return 1.0 if self.data is None else self.data.parts[self.step[1]]

    @property
    def num_cells(self) -> int:
        """The number of cells in the current quorum."""
        return max(1, self._group().world)

    def add_metrics(self, tensors: Sequence[torch.Tensor]) -> None:
        """Sum metrics across cells in place. A failure leaves them unchanged and does not abort the committed step."""
        sums = [tensor.clone() for tensor in tensors]
        with contextlib.suppress(GroupError):
            self._all_reduce(sums)
            for tensor, total in zip(tensors, sums, strict=True):
                tensor.copy_(total)

    def sum_for_whitening(self, statistics: torch.Tensor) -> None:
        """Sum the advantages' (sum, sum of squares, token count) across cells, in place.

        The count is raised to at least 1, because masking can leave no tokens and the frameworks would then raise.
        """
        self.sum_over_cells([statistics])
        statistics[-1:].clamp_(min=1)

    def exchange_metrics(self, rollout_id: int, health: Mapping[str, float]) -> dict[str, Any]:
        """Log the run's health to the framework's trackers, and return the rollout's mean training metrics.

        The result includes the offload timings under `PHASES`, because the frameworks offload inside their own calls,
        where the driver cannot time it.
        """
        means: dict[str, Any] = self.tracker.exchange(self.args, rollout_id, health)
        if means and self.offloading.timings:
            means[PHASES] = list(self.offloading.timings)
            self.offloading.timings.clear()
        return means

    def finish_wandb(self) -> None:
        """Flush the metrics that W&B has buffered in this process."""
        finish_wandb()

    @property
    def leads(self) -> bool:
        """Whether this cell logs to the trackers on behalf of all cells."""
        return self.cells is None or self.cells.rank == 0

    def finalize(
        self,
        finalize: Callable[..., None],
        model: Sequence[torch.nn.Module],
        num_tokens: torch.Tensor | None,
        **options: object,
    ) -> None:
        """Run `finalize_model_grads`, all-reduce across cells, and vote. Raise Discarded if the vote fails."""
        if num_tokens is not None:  # --calculate-per-token-loss divides by the token count of all cells.
            self.sum_over_cells([num_tokens])
        if not view(self.args).fp16:  # With loss scaling, overflows are expected.
            buffers = [buffer for chunk in model for buffer in (*chunk.buffers, *chunk.expert_parallel_buffers)]
            self.check_own_gradients(buffer.grad_data for buffer in buffers)
        finalize(model, num_tokens, **options)
        synchronize()  # A rank that is stuck waiting for a failed rank of its cell must not vote.
        self.point("before_reduce")
        summed = gradients(model)
        self.sum_over_cells(summed)
        if self._must_be_finite and not all(gradient.norm().isfinite() for gradient in summed):
            self.fail(FloatingPointError("a gradient is not finite"))
        if num_tokens is None:  # Average across cells, as megatron-core does across data-parallel ranks.
            for gradient in summed:
                gradient.mul_(1 / self.num_cells)
        self.point("after_reduce")
        self.commit(self.step, summed)

    def take_step(
        self, take: Callable[[], Any], step: Position, iterators: Sequence[DataIterator], num_microbatches: int
    ) -> object:
        """Run the framework's `train_one_step`, or skip it if the step is already committed."""
        self.step = step
        self.skipped = self.applied is not None and step <= self.applied
        if self.skipped:
            self.skip_step(iterators, num_microbatches)
            return self.skipped_result
        self.padding.begin_step(num_microbatches - self.fillers)
        answer = take()
        if skipped := self.skipped_samples:
            means, *rest = answer
            answer = means_of_trained(means, skipped.trained_shares[step[1]]), *rest
        if view(self.args).enable_mtp_training and mpu.is_pipeline_last_stage(ignore_virtual=True):
            sums, is_per_token = mtp_sums(MTPLossLoggingHelper, get_model_config(self.model[0]))
            self.add_metrics(sums)
            if not is_per_token:  # The framework divides the loss by this cell's micro-batches.
                sums[0] *= self.part / self.num_cells
        fault_point("after_step")
        self.applied = step  # Set last, so that a rank that fails during the step is healed.
        return answer

    def skip_step(self, iterators: Sequence[DataIterator], num_microbatches: int) -> None:
        """Advance the data iterators past a skipped step."""
        for iterator in iterators:
            iterator.offset += num_microbatches
        if view(self.args).enable_mtp_training:  # The frameworks log that loss even if this process has taken no step.
            mtp_sums(MTPLossLoggingHelper, get_model_config(self.model[0]))


def cell_actor(rank: type[FrameworkRank], host: type) -> type:
    """Return a subclass of the framework's train actor `host` with the mixin `rank`."""
    return type(f"Cell{host.__name__}", (rank, host), {})
