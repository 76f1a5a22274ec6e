"""The built-in trainer's cells of one role: what each rank is built from, and what the loop asks of them."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from megatron_rollout.ray_utils import get, start_actors
from megatron_rollout.sharding import BATCH_WIDE, split_train_data_by_dp
from megatron_rollout.types import RolloutSpec
from trainer_hooks.cells.fleet import Cell, State
from trainer_hooks.cells.quorum import NoLiveCells, Step
from trainer_hooks.cells.train_group import Share, TrainGroup
from trainer_hooks.training.losses import PolicyLossConfig


@dataclass(frozen=True)
class OptimizerSpec:
    """Adam as megatron-core's optimizer runs it; names are the trainers' options.

    lr_decay_steps and lr_warmup_steps count optimizer steps. clip_grad 0 is off.
    """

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
    """hf_checkpoint: weights to begin from.

    with_reference: keep a frozen copy of the initial policy for KL. temperature: of the rollout; logprobs are of
    logits / temperature.
    micro_batch_size, use_dynamic_batch_size, max_tokens_per_gpu, value_clip: as the trainers' options of these names.
    qkv_format: "thd" packs the sequences of a micro-batch, "bshd" pads them to the longest.
    make_sequence_length_divisible_by: pad each sequence to a multiple of it (default: the least that the layout takes).
    true_on_policy: logprobs with the bits of the rollout's (`make_invariant`). check_weights: votes hold a sketch of the
    gradient.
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


class ModelGroup(TrainGroup):
    """Cells of `TrainerWorker`s that train the model of `spec`.

    make_actors(cell): new actors of the cell. args: the trainer's options, for the split. colocated: what every cell
    generates with, in the same processes. cells: more of `TrainGroup`'s.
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

        def split(data: Mapping[str, Any], cells: int, weights: Sequence[float] | None = None) -> list[Share]:
            """Without what belongs to the batch as a whole: it would grow with every cell, and no rank reads it."""
            shares = []
            for shard in split_train_data_by_dp(args, data, dp_size=cells, weights=weights):
                own = {name: column for name, column in shard.items() if name not in BATCH_WIDE}
                shares.append(Share(own, [shard.get("sample_indices", ())], sum(map(len, shard.get("tokens", ())))))
            return shares

        super().__init__(spec.role, make_actors, split=split, **cells)

    def build(self, cell: Cell) -> None:
        starts = [lambda a: a.start_trainer.remote(self.spec, cell=cell.index, timeouts=self.timeouts)]
        if self._colocated is not None:
            starts.append(lambda a: a.start_colocated_rollout.remote(self._colocated, cell=cell.index))
        start_actors(cell.actors, *starts, timeout_s=self.timeouts.start_s)

    # -- a rollout ------------------------------------------------------------------------------------------------

    def train_step(self, step: Step, data: Mapping[str, Any], *, objective: str = "policy") -> dict[str, Any]:
        """One optimizer step on `data` by whoever is alive; returns its metrics. Raises StepFailed, NoLiveCells."""
        answers = self.train([step], data, lambda a, shard, number: a.train.remote(number, step, shard, objective))
        return dict(answers[min(answers)][0])

    def logprobs(self, data: Mapping[str, Any], *, reference: bool = False) -> list[Any]:
        """Logprobs [R] of each sample's response, in the order of `data`."""
        return self._per_sample(data, lambda actor, shard: actor.logprobs.remote(shard, reference))

    def values(self, data: Mapping[str, Any]) -> list[Any]:
        """A critic's values [R] of each sample's response, in the order of `data`."""
        return self._per_sample(data, lambda actor, shard: actor.values.remote(shard))

    def _per_sample(self, data: Mapping[str, Any], call: Callable[[Any, Any], Any]) -> list[Any]:
        """What the cells make of each sample; split and done again if a cell dies."""
        rows: dict[int, Any] = {}
        for share, answers in self.on_shares(data, call):
            rows.update(zip(share.data["partition"], answers[0], strict=True))
        return [rows[i] for i in range(len(rows))]

    # -- weights --------------------------------------------------------------------------------------------------

    def use_optimizer(self, spec: OptimizerSpec) -> None:
        """Let every live cell begin with a fresh optimizer and schedule."""
        self.on_all(lambda a: a.use_optimizer.remote(spec), self.timeouts.progress_s)

    def load_hf(self, directory: str) -> None:
        """Let every live cell take its weights from a Hugging Face checkpoint, with a fresh optimizer."""
        self.on_all(lambda a: a.load_hf.remote(directory), self.timeouts.checkpoint_s)

    def save_hf(self, directory: str) -> None:
        self.on_one(lambda a: a.save_hf.remote(directory), self.timeouts.checkpoint_s)

    def weight_checksums(self) -> dict[int, str]:
        """Checksum over the whole model, of every live cell."""
        found = self.on_all(lambda a: a.checksum.remote(), self.timeouts.checkpoint_s)
        return {cell: ranks[0] for cell, ranks in found.items()}

    # -- checkpoints ----------------------------------------------------------------------------------------------

    def begin_save(self, directory: str) -> Callable[[], dict[str, str]]:
        """Let one live cell copy its state now and write it into `directory`, one file a rank, while it goes on.

        Returns what waits for the files and gives their digests. It raises TimeoutError, or what a rank raised or died of.
        """
        cell, _ = self.on_one(lambda a: a.take_snapshot.remote(), self.timeouts.checkpoint_s)
        written = [a.write_snapshot.remote(directory) for a in cell.actors]
        return lambda: dict(get(written, self.timeouts.checkpoint_s))

    def restart_from(self, directory: str, digests: Mapping[str, str]) -> None:
        """The run goes back to the files of `begin_save`: live cells load them; where there is none, wait for
        replacements.

        Raises NoLiveCells: no cell comes back. CheckpointDamaged: nobody holds the run's state yet; take another one.
        """
        self.on_all(lambda a: a.read_checkpoint.remote(directory, digests), self.timeouts.checkpoint_s)
        while not self.live:
            with self.changed:
                while self.coming():
                    self.changed.wait(0.5)
            empty = self.those(State.EMPTY)
            if not empty:
                raise NoLiveCells(f"no {self.role} cell came back: every restart budget is spent")
            loaded = self.work(
                empty, lambda _, a: a.read_checkpoint.remote(directory, digests), self.timeouts.checkpoint_s
            )
            for cell in empty:
                if cell.index in loaded:
                    self.holds_state(cell)
