"""A process that hosts one rank of the built-in trainer's cells, as a Ray actor; colocated, it hosts a rank of a rollout
cell too.

Ray calls its methods from several threads: training work runs in one thread of its own, in the order of the calls, so
that heartbeats, aborts and generation go on beside it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
import torch
import torch.distributed as dist

from megatron_rollout import device
from megatron_rollout.distributed.parallel import init_megatron, second_layout
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.rank.worker import RolloutWorker
from megatron_rollout.refit.checksums import combined
from megatron_rollout.tracing import span
from megatron_rollout.types import RolloutSpec
from trainer_hooks.cells.health import CellTimeouts
from trainer_hooks.cells.quorum import Step
from trainer_hooks.cells.rank import CellRank
from trainer_hooks.cells.snapshot import CheckpointDamaged, Snapshot, read_state
from trainer_hooks.training.group import OptimizerSpec, TrainSpec

if TYPE_CHECKING:
    from megatron_rollout.engine.memory import WeightMemory
    from trainer_hooks.training.rank import TrainerRank

#: A cell's data, in a list of one reference (see `TrainGroup.split`).
Shard = list[Any]


@contextmanager
def _as_training() -> Iterator[None]:
    """The engine of a colocated pair that was replaced while the others train is awake: it has no requests, but
    megatron-core's inference mode is on, in which no model can be trained."""
    from megatron.core.inference.utils import InferenceMode

    serving = InferenceMode.is_active()
    InferenceMode.unset_active()
    try:
        yield
    finally:
        if serving:
            InferenceMode.set_active()


def at_work[F: Callable[..., Any]](phase: str) -> Callable[[F], F]:
    """For a method that runs in the trainer's thread, as work of this phase."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def queued(worker: TrainerWorker, *arguments: Any, **options: Any) -> Any:
            def work() -> Any:
                with worker.phase(phase), span("trainer", phase):
                    return method(worker, *arguments, **options)

            return worker.in_order(work)

        return queued  # type: ignore[return-value]

    return decorate


def _shares_gpu() -> bool:
    """Whether Ray gave this process a part of a GPU: NCCL links no two processes on one, so their sums go over gloo."""
    return 0 < ray.get_runtime_context().get_assigned_resources().get("GPU", 0) < 1


class TrainerWorker(CellRank, RolloutWorker):
    """One rank of one trainer cell."""

    trainer: TrainerRank

    def __init__(self, **process: Any) -> None:
        from megatron_rollout.refit.transports import RefitMember

        super().__init__(**process)
        self._trainer_thread = ThreadPoolExecutor(1, thread_name_prefix="trainer")
        self._refit = RefitMember()
        self._offloaded: WeightMemory | None = None
        self._snapshot: Snapshot | None = None

    @ray.method(concurrency_group="health")
    def beat(self) -> tuple[int, str, str]:
        """Of the trainer where it is at work, else of the engine; both count as progress."""
        progress, activity, phase = CellRank.beat(self)
        turns, generating, generation = RolloutWorker.beat(self)
        return (progress + turns, activity, phase) if phase else (progress + turns, generating, generation)

    def in_order[T](self, work: Callable[[], T]) -> T:
        """In the trainer's thread, with its weights in their place. The caller's `ray.get` has the deadline."""

        def with_weights() -> T:
            if self._offloaded is not None:
                self._offloaded.restore()
            return work()

        return self._trainer_thread.submit(with_weights).result()

    # -- start --------------------------------------------------------------------------------------------------

    def start_trainer(self, spec: TrainSpec, *, cell: int, timeouts: CellTimeouts) -> None:
        """Build model and optimizer of this rank. Collective over the cell, after `join_world`."""
        from trainer_hooks.training.rank import TrainerRank

        def start() -> None:
            init_megatron(tp=spec.tp, pp=spec.pp, cp=spec.cp, seed=spec.seed, timeout_s=timeouts.collective_s)
            where = device.device()
            over_nccl = where.type == "cuda" and not _shares_gpu()
            self.join_cells(
                spec.role,
                cell,
                dist.get_rank(),
                timeouts,
                host=self.host,
                device=where if over_nccl else None,
                sketches=spec.check_weights,
            )
            with self.phase("start"):
                self.trainer = TrainerRank(spec)
                self.watch_model(self.trainer.ddp, alone=dist.get_world_size() == 1)
                if self.trainer.reference is not None:
                    self.watch_model(self.trainer.reference)

        self.in_order(start)

    @at_work("start")
    def start_colocated_rollout(self, spec: RolloutSpec, *, cell: int) -> None:
        """Generation in this process: with the trainer's own tensors where the layouts are equal, else with a second
        model that refits fill. Collective over the trainer cell."""
        from megatron_rollout.rank.rollout_rank import RolloutRank

        if spec.releasable_weights:  # a model of its own
            groups = second_layout(tp=spec.tp, pp=spec.pp)
            rank = RolloutRank(spec, pg_collection=groups, cell_group=groups.mp, trainer=self.trainer)
            self.host_rollout(rank, cell)
        else:
            # the step loop's messages and the trainer's come from two threads: on one group they would mix
            messages = dist.new_group(backend="gloo")
            self.host_rollout(RolloutRank(spec, model=self.trainer.model, cell_group=messages), cell)

    def state(self) -> Any:
        return self.trainer.state()

    def load_state(self, state: Any) -> None:
        self.trainer.load_state(state)

    @at_work("optimizer")
    def use_optimizer(self, spec: OptimizerSpec) -> None:
        self.trainer.use_optimizer(spec)

    # -- one rollout --------------------------------------------------------------------------------------------

    @at_work("logprobs")
    def logprobs(self, shard: Shard, reference: bool = False) -> list[Any] | None:
        """Logprobs of the shard's responses, one array a sample; from rank 0 only. Collective over the cell."""
        with _as_training():
            found = self.trainer.logprobs(self._fetch(shard), reference=reference)
        return [x.numpy() for x in found] if dist.get_rank() == 0 else None

    @at_work("values")
    def values(self, shard: Shard) -> list[Any] | None:
        """A critic's values of the shard's responses, one array a sample; from rank 0 only. Collective over the cell."""
        found = self.trainer.values(self._fetch(shard))
        return [x.numpy() for x in found] if dist.get_rank() == 0 else None

    def _fetch(self, shard: Shard) -> Mapping[str, Any]:
        data: Mapping[str, Any] = ray.get(shard[0], timeout=self.timeouts.progress_s)
        return data

    @at_work("train")
    def train(self, number: int, step: Step, shard: Shard, objective: str = "policy") -> dict[str, float] | None:
        """One optimizer step in attempt `number`, if the cells agree on it: its metrics, None if it was discarded."""
        with _as_training():
            return self.attempt(number, lambda: self._step(step, shard, objective))

    def _step(self, step: Step, shard: Shard, objective: str) -> dict[str, float]:
        trainer, data = self.trainer, self._fetch(shard)
        with span("trainer", "forward and backward", samples=len(data["tokens"])):
            metrics = trainer.forward_backward(data, objective=objective)
        self.point("before_reduce")
        names = sorted(metrics)
        sums = torch.tensor([metrics[n] for n in names], dtype=torch.float64)
        with span("trainer", "sum over cells"):
            self.sum_over_cells([*trainer.gradients(), sums])
        self.point("after_reduce")
        norm = trainer.gradient_norm()
        if not norm < float("inf"):
            self.fail(FloatingPointError(f"the gradient norm is {norm}"))
        self.commit(step.position, trainer.gradients())
        result = trainer.step()
        fault_point("after_step")
        self.applied = step.position  # last: a rank that fails here may have left the step half done, and must heal
        return dict(zip(names, sums.tolist(), strict=True)) | result

    # -- weights ------------------------------------------------------------------------------------------------

    @at_work("refit")
    def join_refit_group(self, transport: str = "reshard", **arguments: Any) -> None:
        """Become a source of a refit group (see `refit.transports`)."""
        self._refit.join(arguments, transport=transport, source=self.trainer)

    @at_work("refit")
    def send_weights(self, version: int, within_s: float | None = None) -> None:
        """Give the group's rollout cells their slices of the current weights, which are `version`. Collective over the
        group. Raises TransferFailed: the group is left then."""
        fault_point("refit")
        self._refit.prepare(version, within_s)
        self._refit.move()
        fault_point("refit_sent")

    @at_work("refit")
    def offload_weights(self) -> None:
        """Put the trainer's weights away, to host memory, until its next work here. For a colocated rollout with a model of
        its own."""
        from megatron_rollout.engine.memory import WeightMemory

        self._offloaded = WeightMemory(self.trainer.model)
        self._offloaded.release()

    @at_work("refit")
    def onload_weights(self) -> None:
        """Bring back what `offload_weights` put away, as any work of the trainer does."""

    @ray.method(concurrency_group="health")
    def abort_refit(self, name: str, reason: str) -> None:
        super().abort_refit(name, reason)
        self._refit.abort(name, reason)

    @at_work("checkpoint")
    def checksum(self) -> str:
        """Over the whole model, independent of its layout. Collective over the cell."""
        return combined(self.trainer.checksums())

    @at_work("checkpoint")
    def load_hf(self, directory: str) -> None:
        self.trainer.load_hf(directory)

    @at_work("checkpoint")
    def save_hf(self, directory: str) -> None:
        self.trainer.save_hf(directory)

    @at_work("checkpoint")
    def take_snapshot(self) -> None:
        """Copy this rank's state to host memory, for `write_snapshot`."""
        self._snapshot = Snapshot((self.applied, self.state()))

    def write_snapshot(self, directory: str) -> tuple[str, str]:
        """Write the snapshot into `directory`, beside whatever this rank does meanwhile: (file name, digest)."""
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is None:
            raise RuntimeError("take_snapshot has not been called")
        return self._state_file, snapshot.write(Path(directory) / self._state_file)

    @at_work("checkpoint")
    def read_checkpoint(self, directory: str, digests: Mapping[str, str]) -> None:
        """Take over what a rank at this place wrote. digests: by file name. Raises CheckpointDamaged."""
        if self._state_file not in digests:
            raise CheckpointDamaged(f"{directory} holds {', '.join(sorted(digests))}, not {self._state_file}")
        self.applied, state = read_state(Path(directory) / self._state_file, digests[self._state_file])
        self.trainer.load_state(state, keep_schedule=False)  # the run may go on with other learning rates

    @property
    def _state_file(self) -> str:
        return f"rank-{dist.get_rank():05d}.pt"
