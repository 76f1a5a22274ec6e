"""The Ray actor for one rank of the built-in trainer. When colocated, it also runs a rank of a rollout cell.

Training calls run in order on a dedicated thread, so that heartbeats, aborts and generation are served meanwhile.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
import torch
import torch.distributed as dist

from megatron_rollout.distributed.parallel import init_megatron, second_layout
from megatron_rollout.patches.grad_norm import use_ordered_grad_norm
from megatron_rollout.rank.worker import RolloutWorker
from megatron_rollout.refit.checksums import combined
from megatron_rollout.runtime import device
from megatron_rollout.runtime.fault_injection import fault_point
from megatron_rollout.runtime.tracing import span
from megatron_rollout.types import RolloutSpec
from trainer_hooks.cells.memory import RankMemory, measure_rank
from trainer_hooks.cells.quorum import Position, Step
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, Snapshot, read_state
from trainer_hooks.cells.ranks.undefined_weights import check_model
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.trainer.step.driver import OptimizerSpec, TrainSpec

if TYPE_CHECKING:
    from megatron_rollout.engine.cache.memory import WeightMemory
    from trainer_hooks.trainer.step.training_rank import TrainerRank

#: A list with one reference to the cell's data. See `TrainGroup.split`.
Shard = list[Any]


@contextmanager
def _as_training() -> Iterator[None]:
    """Leave megatron-core's global inference mode, in case a colocated engine has entered it."""
    from megatron.core.inference.utils import InferenceMode

    serving = InferenceMode.is_active()
    InferenceMode.unset_active()
    try:
        yield
    finally:
        if serving:
            InferenceMode.set_active()


def at_work[F: Callable[..., Any]](phase: str) -> Callable[[F], F]:
    """Return a decorator that runs a worker's method on the training thread, and reports `phase` in its heartbeats."""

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
    """Return whether Ray assigned a fraction of a GPU. NCCL rejects two ranks on one GPU, so such cells use gloo."""
    return 0 < ray.get_runtime_context().get_assigned_resources().get("GPU", 0) < 1


class TrainerWorker(CellRank, RolloutWorker):
    """One rank of one trainer cell."""

    trainer: TrainerRank

    @staticmethod
    def stand_by(**process: Any) -> None:
        """Import the trainer and the engine in a warm spare, which may become either."""
        device.preload(
            "trainer_hooks.trainer.step.training_rank", "megatron_rollout.rank.rollout_rank", "torch._dynamo"
        )

    def __init__(self, **process: Any) -> None:
        from megatron_rollout.refit.transports import RefitMember

        super().__init__(**process)
        self._trainer_thread = ThreadPoolExecutor(1, thread_name_prefix="trainer")
        self._refit = RefitMember()
        self._offloaded: WeightMemory | None = None
        self._snapshot: Snapshot | None = None

    @ray.method(concurrency_group="health", enable_task_events=False)  # Ray would keep 4 KB for each heartbeat.
    def beat(self) -> tuple[int, str, str]:
        """Answer a heartbeat with (progress counter, activity, phase).

        The activity and the phase are the trainer's if it is busy, and otherwise the engine's. The counter includes
        both.
        """
        progress, activity, phase = CellRank.beat(self)
        turns, generating, generation = RolloutWorker.beat(self)
        return (progress + turns, activity, phase) if phase else (progress + turns, generating, generation)

    def in_order[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the training thread, with the weights onloaded. The caller's `ray.get` sets the timeout."""

        def with_weights() -> T:
            if self._offloaded is not None:
                self._offloaded.restore()
            return work()

        return self._trainer_thread.submit(with_weights).result()

    def start_trainer(self, spec: TrainSpec, *, cell: int, timeouts: CellTimeouts) -> None:
        """Build the model and optimizer. All ranks of the cell must call this, after `join_world`."""
        from trainer_hooks.trainer.step.training_rank import TrainerRank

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
                use_ordered_grad_norm()
                self.trainer = TrainerRank(spec)
                self.trainer.before_reduce = lambda: self.check_own_gradients(self.trainer.gradients())
                self.watch_model(self.trainer.ddp, lockstep=True)
                if self.trainer.reference is not None:
                    self.watch_model(self.trainer.reference)

        self.in_order(start)

    @at_work("start")
    def start_colocated_rollout(self, spec: RolloutSpec, *, cell: int) -> None:
        """Start an engine in this process. All ranks of the trainer cell must call this.

        The engine shares the trainer's tensors if their layouts match. Otherwise weight updates fill a second model.
        """
        from megatron_rollout.rank.rollout_rank import RolloutRank

        if spec.releasable_weights:  # The engine has its own model.
            groups = second_layout(tp=spec.tp, pp=spec.pp)
            rank = RolloutRank(spec, pg_collection=groups, cell_group=groups.mp, trainer=self.trainer)
            self.host_rollout(rank, cell)
        else:
            # The step loop and the trainer run on different threads, so they cannot share a group.
            messages = dist.new_group(backend="gloo")
            self.host_rollout(RolloutRank(spec, model=self.trainer.model, cell_group=messages), cell)

    def state(self) -> Any:
        return self.trainer.state(live=True)

    def load_state(self, state: Any) -> None:
        self.trainer.load_state(state)

    @at_work("start")
    def memory_use(self) -> RankMemory:
        """Estimate the memory that this rank's training state needs."""
        return measure_rank(self._watched_models, self.trainer.optimizer)

    @at_work("optimizer")
    def use_optimizer(self, spec: OptimizerSpec) -> None:
        self.trainer.use_optimizer(spec)

    @at_work("logprobs")
    def logprobs(self, shard: Shard, reference: bool = False) -> list[Any] | None:
        """Compute one array of response logprobs per sample. All ranks take part, and rank 0 returns the result."""
        with _as_training():
            per_sample = self.trainer.logprobs(self._fetch(shard), reference=reference)
        return [x.numpy() for x in per_sample] if dist.get_rank() == 0 else None

    @at_work("values")
    def values(self, shard: Shard) -> list[Any] | None:
        """Compute one array of critic values per sample. All ranks take part, and rank 0 returns the result."""
        per_sample = self.trainer.values(self._fetch(shard))
        return [x.numpy() for x in per_sample] if dist.get_rank() == 0 else None

    def _fetch(self, shard: Shard) -> Mapping[str, Any]:
        return ray.get(shard[0], timeout=self.timeouts.progress_s)

    @at_work("train")
    def train(self, number: int, step: Step, shard: Shard, objective: str = "policy") -> dict[str, float] | None:
        """Take one optimizer step as attempt `number`. Return its metrics, or None if it was discarded."""
        # The vote has reported a GroupError, for which Ray would print a traceback per rank.
        with _as_training(), suppress(GroupError):
            return self.attempt(number, lambda: self._step(step, shard, objective))
        return None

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
        self.applied = step.position  # Set last, so that a rank that fails during the step is healed.
        return dict(zip(names, sums.tolist(), strict=True)) | result

    @at_work("refit")
    def join_refit_group(self, transport: str = "reshard", **arguments: Any) -> None:
        """Join a weight update group as a sender (see `refit.transports`)."""
        self._refit.join(arguments, transport=transport, source=self.trainer)

    @at_work("refit")
    def send_weights(self, version: int, within_s: float | None = None) -> None:
        """Send the current weights to the weight update group as `version`. On TransferFailed, the rank leaves the group."""
        fault_point("refit")
        self._refit.prepare(version, within_s)
        self._refit.move()
        fault_point("refit_sent")

    @at_work("refit")
    def offload_weights(self) -> None:
        """Move the weights to CPU memory until the next training call, to make room for a colocated engine's model."""
        from megatron_rollout.engine.cache.memory import WeightMemory

        self._offloaded = WeightMemory(self.trainer.model)
        self._offloaded.release()

    @at_work("refit")
    def onload_weights(self) -> None:
        """Move the weights back after `offload_weights`. The body is empty because `at_work` does this for every call."""

    @ray.method(concurrency_group="health")
    def abort_refit(self, name: str, reason: str) -> None:
        super().abort_refit(name, reason)
        self._refit.abort(name, reason)

    @at_work("checkpoint")
    def checksum(self) -> str:
        """Return a layout-independent checksum of the model. All ranks of the cell must call this."""
        return combined(self.trainer.checksums())

    @at_work("checkpoint")
    def load_hf(self, directory: str) -> None:
        self.trainer.load_hf(directory)

    @at_work("save")
    def save_hf(self, directory: str) -> None:
        check_model([self.trainer.ddp])
        self.trainer.save_hf(directory)

    @at_work("checkpoint")
    def take_snapshot(self) -> Position | None:
        """Copy this rank's state to CPU memory, for `write_snapshot`, and return the last step that it holds."""
        check_model([self.trainer.ddp])
        self._snapshot = Snapshot((self.applied, self.trainer.state()))
        return self.applied

    def write_snapshot(self, directory: str) -> tuple[str, str]:
        """Write the snapshot to `directory` while training continues, and return its file name and digest."""
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is None:
            raise RuntimeError("take_snapshot has not been called")
        return self._state_file, snapshot.write(Path(directory) / self._state_file)

    @at_work("checkpoint")
    def read_checkpoint(self, directory: str, digests: Mapping[str, str]) -> tuple[float, float]:
        """Load this rank's file, and return the next step's learning rate as it was saved and as it is now.

        Raises CheckpointDamaged if the file does not match its entry in `digests`.
        """
        if self._state_file not in digests:
            raise CheckpointDamaged(
                f"the checkpoint {directory} lacks {self._state_file}; it has {', '.join(sorted(digests))}"
            )
        self.applied, state = read_state(Path(directory) / self._state_file, digests[self._state_file])
        return self.trainer.load_state(state, keep_schedule=False), self.trainer.learning_rate

    @property
    def _state_file(self) -> str:
        return f"rank-{dist.get_rank():05d}.pt"
