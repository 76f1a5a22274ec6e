"""Record checksums of the weights and the schedule's position in each checkpoint, and compare them after a load.

The record is a dictionary among the options that Megatron saves, so it is written atomically and needs no plugin to read.
"""

from __future__ import annotations

import logging
import zlib
from argparse import Namespace
from collections.abc import Sequence
from types import ModuleType
from typing import TYPE_CHECKING, TypedDict

import torch.distributed as dist
from megatron.core import parallel_state as mpu
from torch import Tensor
from torch.nn import Module

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.cells.ranks.state import raw_tensor
from trainer_hooks.frameworks.settings import Settings

if TYPE_CHECKING:
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

logger = logging.getLogger(__name__)


class _Record(TypedDict):
    """`weights` has a checksum for each part of the model, and `schedule` is the number of samples that were trained."""

    weights: dict[int, int]
    schedule: int


class CheckpointRecord:
    """Writes and verifies the record in one rank's process."""

    def __init__(self) -> None:
        self._loaded: _Record | None = None
        self._position = 0

    def install(self, model: ModuleType) -> None:
        """Patch the framework's `model` module, which loads and saves the trained model."""

        @wrapper_of(model, "save_checkpoint")
        def save_with_record(
            original: Original,
            rollout: int,
            chunks: Sequence[Module],
            optimizer: object,
            scheduler: object,
            **options: object,
        ) -> None:
            """Record what a checkpoint holds."""
            parts = [(0, 0)] * dist.get_world_size()
            dist.all_gather_object(parts, _own_part(chunks))
            model.get_args().trainer_cell_record = _Record(
                weights=dict(parts), schedule=getattr(scheduler, "num_steps", 0)
            )
            original(rollout, chunks, optimizer, scheduler, **options)

        @wrapper_of("megatron.training.checkpointing", "check_checkpoint_args")
        def read_record(original: Original, saved: Namespace, *arguments: object, **options: object) -> None:
            """Read a checkpoint's record."""
            self._loaded = getattr(saved, "trainer_cell_record", None)
            original(saved, *arguments, **options)

        @wrapper_of(model, "load_checkpoint")
        def load_and_verify(
            original: Original, chunks: Sequence[Module], optimizer: object, scheduler: object, **options: object
        ) -> object:
            """Compare what was loaded with what was saved."""
            self._loaded = None
            found = original(chunks, optimizer, scheduler, **options)
            self._verify(model.get_args(), chunks, getattr(scheduler, "num_steps", 0))
            return found

    def _verify(self, args: Namespace, chunks: Sequence[Module], position: int) -> None:
        self._position = position
        if self._loaded is None:
            return
        part, checksum = _own_part(chunks)
        if self._loaded["weights"].get(part, checksum) != checksum:  # Another layout has other parts.
            raise CheckpointDamaged(
                f"rank {dist.get_rank()} has loaded other weights from {args.load} than were saved there. Restore that "
                "checkpoint, or load an earlier one with --ckpt-step and a new --output-dir"
            )
        if Settings(args).resumes_run and position != self._loaded["schedule"]:
            self._position = self._loaded["schedule"]
            logger.warning(
                "The schedule was loaded at %d samples. It continues at %d, as saved.", position, self._position
            )

    def restore_schedule(self, scheduler: OptimizerParamScheduler) -> None:
        """Put the schedule where the checkpoint has it. Call this after the framework's `init`, as Miles' advances it."""
        if self._position:
            scheduler.num_steps = 0
            scheduler.step(increment=self._position)


def _own_part(chunks: Sequence[Module]) -> tuple[int, int]:
    """Return a number that identifies this rank's part of the model, and a checksum of that part."""
    place = (
        (mpu.get_tensor_model_parallel_rank(), mpu.get_tensor_model_parallel_world_size()),
        (mpu.get_pipeline_model_parallel_rank(), mpu.get_pipeline_model_parallel_world_size()),
        (mpu.get_expert_model_parallel_rank(), mpu.get_expert_model_parallel_world_size()),
        (mpu.get_expert_tensor_parallel_rank(), mpu.get_expert_tensor_parallel_world_size()),
    )
    layers = [getattr(module, "layer_number", None) for chunk in chunks for module in chunk.modules()]
    named = [pair for chunk in chunks for pair in chunk.named_parameters()]
    named += [pair for chunk in chunks for pair in chunk.named_buffers() if pair[0].endswith("expert_bias")]
    weights = [(name, weight) for name, weight in named if _is_saved_exactly(weight)]
    shapes = [(name, weight.shape, weight.dtype) for name, weight in weights]
    return zlib.crc32(repr((place, layers, shapes)).encode()), fingerprint(weight for _, weight in weights)


def _is_saved_exactly(weight: Tensor) -> bool:
    """Return False for quantized weights, and for replicas that the checkpoint takes from another rank of the model."""
    is_split = getattr(weight, "tensor_model_parallel", False) or not getattr(weight, "allreduce", True)
    is_replica = getattr(weight, "shared", False) or not (is_split or mpu.get_tensor_model_parallel_rank() == 0)
    return isinstance(raw_tensor(weight), Tensor) and not is_replica
