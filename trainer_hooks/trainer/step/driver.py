"""The driver's handle to the built-in trainer's actor or critic cells, and their configuration."""

from __future__ import annotations

import argparse
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from megatron_rollout.runtime.ray_utils import get, start_actors
from megatron_rollout.sharding.split import BATCH_WIDE, split_train_data_by_dp
from megatron_rollout.types import RolloutSpec
from trainer_hooks.cells.quorum import NoLiveCells, Position, Step
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.fleet import Cell, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.supervision.save_watch import await_writes
from trainer_hooks.cells.train_group import NoCellCanGoOn, Share, TrainGroup
from trainer_hooks.samples.zero_advantages import means_of_trained
from trainer_hooks.trainer.step.losses import PolicyLossConfig

#: The batch column that marks the samples that `--skip-zero-advantages` leaves out. The space in its name prevents a
#: collision with a sample's custom attributes.
SKIPPED = "is skipped"


@dataclass(frozen=True)
class OptimizerSpec:
    """Adam and learning rate settings. Steps are optimizer steps, and `clip_grad` 0 disables clipping."""

    lr: float = 1e-6
    min_lr: float = 0.0
    lr_decay_style: str = "constant"
    lr_warmup_steps: int = 0
    lr_decay_steps: int = 1_000_000
    weight_decay: float = 0.0
    adam_beta1: float = 0.9
    adam_beta2: float = 0.95
    adam_eps: float = 1e-8
    clip_grad: float = 1.0
    use_distributed_optimizer: bool = False


@dataclass(frozen=True)
class TrainSpec:
    """The configuration of a trainer rank. Fields not listed here mirror the command-line options.

    Attributes:
        hf_checkpoint: The initial weights.
        with_reference: Keep a frozen copy of the initial policy for the KL term.
        temperature: The rollout's sampling temperature, which also scales the training logits.
        true_on_policy: Use batch-invariant kernels, so that logprobs are bitwise equal to the rollout's.
        check_weights: Include a sketch of the gradient in each vote.
        reference_checkpoint: The initial policy, if a warm-up has made it differ from `hf_checkpoint`.
    """

    hf_checkpoint: str
    role: Literal["actor", "critic"] = "actor"
    tp: int = 1
    pp: int = 1
    cp: int = 1
    sequence_parallel: bool = False
    dtype: str = "float32"
    max_sequence_length: int = 4096
    with_reference: bool = False
    temperature: float = 1.0
    micro_batch_size: int = 1
    use_dynamic_batch_size: bool = False
    max_tokens_per_gpu: int | None = None
    qkv_format: str = "thd"
    make_sequence_length_divisible_by: int | None = None
    value_clip: float = 0.2
    true_on_policy: bool = False
    check_weights: bool = False
    seed: int = 1
    loss: PolicyLossConfig = field(default_factory=PolicyLossConfig)
    optimizer: OptimizerSpec = field(default_factory=OptimizerSpec)
    reference_checkpoint: str | None = None


def split_batch(
    args: argparse.Namespace, data: Mapping[str, Any], cells: int, weights: Sequence[float] | None = None
) -> list[Share]:
    """Split one step's batch into a shard for each cell.

    Batch-wide columns are dropped, because they grow with the run and no rank reads them.
    """
    skipped = [row for row, is_skipped in enumerate(data.get(SKIPPED, ())) if is_skipped]
    cell_shards = []
    for shard in split_train_data_by_dp(args, data, dp_size=cells, weights=weights, skip=set(skipped)):
        columns = {name: column for name, column in shard.items() if name not in BATCH_WIDE}
        cell_shards.append(Share(columns, [shard.get("sample_indices", ())], sum(map(len, shard.get("tokens", ())))))
    cell_shards[0] = replace(cell_shards[0], skipped=[[data["sample_indices"][row] for row in skipped]])
    return cell_shards


def metrics_of_trained(data: Mapping[str, Any], metrics: Mapping[str, float]) -> dict[str, float]:
    """Rescale a step's `metrics` to means over only those samples of its batch `data` that were not skipped."""
    if not any(data.get(SKIPPED, ())):
        return dict(metrics)
    weights = [float(np.sum(row)) for row in data["weights"]]
    trained = sum(weight for weight, is_skipped in zip(weights, data[SKIPPED], strict=True) if not is_skipped)
    return means_of_trained(metrics, trained and trained / sum(weights))


def _named(step: Position | None) -> str:
    return "the initial weights" if step is None else f"step {step[1]} of rollout {step[0]}"


class ModelGroup(TrainGroup):
    """The `TrainerWorker` cells that train one model.

    Args:
        make_actors: Creates the actors for a cell index.
        args: The trainer's options, which control how batches are split.
        colocated: If set, each cell also generates in the same processes.
        **cells: Further arguments of `TrainGroup`.
    """

    def __init__(
        self,
        spec: TrainSpec,
        make_actors: Callable[[int], Sequence[Any]],
        *,
        args: argparse.Namespace,
        colocated: RolloutSpec | None = None,
        **cells: Any,
    ) -> None:
        self.spec = spec
        self._colocated = colocated
        self._stuck_cause = ""
        split = functools.partial(split_batch, args)
        # A colocated `Generation` starts on the processes of all cells.
        super().__init__(spec.role, make_actors, split=split, start_complete=colocated is not None, **cells)

    def build(self, cell: Cell) -> None:
        starts = [lambda a: a.start_trainer.remote(self.spec, cell=cell.index, timeouts=self.timeouts)]
        if self._colocated is not None:
            starts.append(lambda a: a.start_colocated_rollout.remote(self._colocated, cell=cell.index))
        start_actors(cell.actors, *starts, timeout_s=self.timeouts.start_s)

    # -- a rollout ------------------------------------------------------------------------------------------------

    def train_step(self, step: Step, data: Mapping[str, Any], *, objective: str = "policy") -> dict[str, Any]:
        """Take one optimizer step on the live cells and return its metrics, or raise StepFailed or NoLiveCells."""
        with self._ending_stuck_cells():
            answers = self.train([step], data, lambda a, shard, number: a.train.remote(number, step, shard, objective))
        return metrics_of_trained(data, answers[min(answers)][0])

    @contextmanager
    def _ending_stuck_cells(self) -> Iterator[None]:
        """Kill the live cells if none of them can go on, because loading a checkpoint needs new processes.

        The cells' restart budgets bound how often this repeats.
        """
        try:
            yield
        except NoCellCanGoOn as error:
            self._stuck_cause = str(error)
            if not isinstance(error, RecoveryTimeout):  # After that, `Checkpoints.recover` first saves their state.
                self.kill_stuck_cells()
            raise

    def kill_stuck_cells(self) -> None:
        """Kill the live cells if their last call has shown that none of them can go on."""
        cause, self._stuck_cause = self._stuck_cause, ""
        for cell in self.live if cause else ():
            self.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, cause))

    def logprobs(self, data: Mapping[str, Any], *, reference: bool = False) -> list[Any]:
        """Return the policy's or the reference's response logprobs, [R] per sample, in the order of `data`."""
        return self._per_sample(data, lambda actor, shard: actor.logprobs.remote(shard, reference))

    def values(self, data: Mapping[str, Any]) -> list[Any]:
        """Return the critic's values, [R] per sample, in the order of `data`."""
        return self._per_sample(data, lambda actor, shard: actor.values.remote(shard))

    def _per_sample(self, data: Mapping[str, Any], call: Callable[[Any, Any], Any]) -> list[Any]:
        """Run `call` on each cell's shard and reassemble the rows. If a cell dies, the batch is split again."""
        rows: dict[int, Any] = {}
        with self._ending_stuck_cells():
            for share, answers in self.on_shares(data, call):
                rows.update(zip(share.data["partition"], answers[0], strict=True))
        return [rows[i] for i in range(len(rows))]

    # -- weights --------------------------------------------------------------------------------------------------

    def use_optimizer(self, spec: OptimizerSpec) -> None:
        """Reset the optimizer and learning rate schedule of every live cell."""
        self.on_all(lambda a: a.use_optimizer.remote(spec), self.timeouts.progress_s)

    def load_hf(self, directory: str) -> None:
        """Load a Hugging Face checkpoint into every live cell, and reset the optimizer."""
        self.on_all(lambda a: a.load_hf.remote(directory), self.timeouts.checkpoint_s)

    def save_hf(self, directory: str) -> None:
        """Export the model to `directory` as a Hugging Face checkpoint."""
        self.save_on_one(lambda cell: [actor.save_hf.remote(directory) for actor in cell.actors], [directory])

    def weight_checksums(self) -> dict[int, str]:
        """Return a checksum of the whole model for each live cell."""
        checksums = self.on_all(lambda a: a.checksum.remote(), self.timeouts.checkpoint_s)
        return {cell: ranks[0] for cell, ranks in checksums.items()}

    # -- checkpoints ----------------------------------------------------------------------------------------------

    def begin_save(self, directory: str, step: Position | None) -> Callable[[], dict[str, str]]:
        """Snapshot one live cell, and write one file per rank to `directory` in the background.

        Returns:
            A function that waits for the files and returns their digests, or raises the error of a failed write.

        Raises:
            RuntimeError: The snapshot's last step is not `step`, as after a restore that was interrupted.
        """
        cell, held = self.on_one(lambda a: a.take_snapshot.remote(), self.timeouts.checkpoint_s)
        if others := [last for last in held if last != step]:
            raise RuntimeError(f"the {self.role}'s cells hold {_named(others[0])}, and not {_named(step)}")
        written = [a.write_snapshot.remote(directory) for a in cell.actors]

        def digests() -> dict[str, str]:
            if not await_writes(written, [directory], lambda: self.timeouts.save_stall_s):
                raise TimeoutError(f"nothing was written to {directory} for {self.timeouts.save_stall_s:g} s")
            return dict(get(written, self.timeouts.progress_s))

        return digests

    def restart_from(self, directory: str, digests: Mapping[str, str]) -> tuple[float, float]:
        """Roll all cells back to a checkpoint from `begin_save`. If no cell is alive, wait for replacements.

        Return the next step's learning rate as it was saved and as it is now.

        Raises:
            NoLiveCells: No cell came back.
            CheckpointDamaged: The files do not match `digests`. The caller can try an older checkpoint.
        """
        loaded = self.on_all(lambda a: a.read_checkpoint.remote(directory, digests), self.timeouts.checkpoint_s)
        while not self.live:
            with self.changed:
                while self.coming():
                    self.changed.wait(0.5)
            empty = self.those(State.EMPTY)
            if not empty:
                raise NoLiveCells(f"no {self.role} cell came back: all of them are out of restarts")
            loaded = self.work(
                empty, lambda _, a: a.read_checkpoint.remote(directory, digests), self.timeouts.checkpoint_s
            )
            for cell in empty:
                if cell.index in loaded:
                    self.holds_state(cell)
        saved, now = next(iter(loaded.values()))[0]
        return saved, now
