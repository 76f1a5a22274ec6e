"""Record checksums of the weights and the optimizer, and the schedule's position, in each checkpoint. A load compares them.

The record is a dictionary among the options that Megatron saves, so it is written atomically and needs no plugin to read.
"""

from __future__ import annotations

import logging
import zlib
from argparse import Namespace
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

import torch.distributed as dist
from megatron.core import parallel_state as mpu
from megatron.core.dist_checkpointing.mapping import is_main_replica
from torch import Tensor
from torch.nn import Module

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.cells.ranks.state import named_tensors, raw_tensor
from trainer_hooks.frameworks.checkpoints.background import shards_of
from trainer_hooks.frameworks.checkpoints.checked_saves import check_saves
from trainer_hooks.frameworks.checkpoints.optimizer_options import keeping_options
from trainer_hooks.frameworks.checkpoints.refusals import choices
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.security.credentials import filter_checkpoints

if TYPE_CHECKING:
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

logger = logging.getLogger(__name__)


class _Record(TypedDict):
    """The checksums and the schedule position that a load of the checkpoint must reproduce.

    Attributes:
        weights: The checksum of each rank's shard, by a number that identifies the shard.
        optimizer: The same for the optimizer. The legacy format and releases up to 373a6b7 lack it.
        schedule: The number of samples that were trained.
    """

    weights: dict[int, int]
    optimizer: NotRequired[dict[int, int]]
    schedule: int


class CheckpointRecord:
    """Adds checksums to each checkpoint that this rank saves, and verifies them when it loads one."""

    def __init__(self) -> None:
        self._loaded: _Record | None = None
        self._position = 0
        #: The layers of the model that is being saved or loaded.
        self._layers: list[object] = []

    def install(self) -> None:
        """Patch the framework's functions that load and save the trained model."""
        targets = adapter().targets
        get_args = targets.get_args.get()
        # Without cells, these two are init hooks, which a role's own options can replace.
        filter_checkpoints()
        check_saves()

        @targets.save_checkpoint.wrapper()
        def save_with_record(
            original: Original,
            rollout: int,
            chunks: Sequence[Module],
            optimizer: object,
            scheduler: object,
            **options: object,
        ) -> None:
            """Record what a checkpoint holds."""
            self._layers = _layers_of(chunks)
            parts = [(0, 0)] * dist.get_world_size()
            dist.all_gather_object(parts, weights_part(chunks))
            position = getattr(scheduler, "num_steps", 0)
            get_args().trainer_cell_record = _Record(weights=dict(parts), schedule=position)
            original(rollout, chunks, optimizer, scheduler, **options)

        # The optimizer is compared as it is stored, because some optimizers convert their state when they load it.
        @wrapper_of("megatron.core.dist_checkpointing", "save")
        def save_with_optimizer_record(
            original: Original, sharded_state_dict: dict[str, Any], *arguments: object, **options: object
        ) -> object:
            """Record what a checkpoint holds of the optimizer."""
            if (record := getattr(sharded_state_dict.get("args"), "trainer_cell_record", None)) is not None:
                parts = [(0, 0)] * dist.get_world_size()
                dist.all_gather_object(parts, _optimizer_part(_optimizer_shards(sharded_state_dict), self._layers))
                record["optimizer"] = dict(parts)
            return original(sharded_state_dict, *arguments, **options)

        @wrapper_of("megatron.core.dist_checkpointing", "load")
        def load_and_verify_optimizer(
            original: Original, sharded_state_dict: dict[str, Any], *arguments: object, **options: object
        ) -> object:
            """Compare the optimizer's state with what was saved."""
            paths = list(_optimizer_shards(sharded_state_dict))
            state = original(sharded_state_dict, *arguments, **options)
            if paths:
                _verify_optimizer(get_args(), state, paths, self._layers)
            return state

        @wrapper_of("megatron.training.checkpointing", "check_checkpoint_args")
        def read_record(original: Original, saved: Namespace, *arguments: object, **options: object) -> None:
            """Read a checkpoint's record."""
            self._loaded = getattr(saved, "trainer_cell_record", None)
            original(saved, *arguments, **options)

        @targets.load_checkpoint.wrapper()
        def load_and_verify(
            original: Original, chunks: Sequence[Module], optimizer: object, scheduler: object, **options: object
        ) -> object:
            """Compare what was loaded with what was saved."""
            self._loaded = None
            self._layers = _layers_of(chunks)
            with keeping_options(optimizer, scheduler):
                loaded = original(chunks, optimizer, scheduler, **options)
            self._verify(get_args(), chunks, getattr(scheduler, "num_steps", 0))
            return loaded

    def _verify(self, args: Namespace, chunks: Sequence[Module], position: int) -> None:
        self._position = position
        if self._loaded is None:
            return
        part, checksum = weights_part(chunks)
        if self._loaded["weights"].get(part, checksum) != checksum:  # Another layout has other parts.
            raise _damage("other weights", args)
        if Settings(args).resumes_run and position != self._loaded["schedule"]:
            self._position = self._loaded["schedule"]
            logger.warning(
                "The learning rate schedule was loaded at %d samples, but continues at %d, where it was saved.",
                position,
                self._position,
            )

    def restore_schedule(self, scheduler: OptimizerParamScheduler | None) -> None:
        """Set the schedule to the checkpoint's position. Call this after the framework's `init`, where Miles advances it."""
        if self._position and scheduler is not None:  # slime builds no scheduler for --num-rollout 0.
            scheduler.num_steps = 0
            scheduler.step(increment=self._position)


def _damage(what: str, args: Namespace) -> CheckpointDamaged:
    """Return the error for a loaded checkpoint whose checksum differs from the saved one."""
    return CheckpointDamaged(
        f"rank {dist.get_rank()} has loaded {what} from {view(args).load} than were saved there. Restore that "
        f"checkpoint, or use an earlier one. {choices(args, view(args).load)}"
    )


def _optimizer_shards(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the tensors of the optimizer that this rank stores, by their path in a sharded state dict."""
    return {path: shard.data for path, shard in shards_of(state.get("optimizer")) if is_main_replica(shard.replica_id)}


def _optimizer_part(tensors: Mapping[str, Tensor], layers: Sequence[object]) -> tuple[int, int]:
    """Return a number that identifies this rank's part of the optimizer, and a checksum of that part."""
    paths = sorted(tensors)
    shapes = [(path, tensors[path].shape, tensors[path].dtype) for path in paths]
    position = dist.get_rank(), dist.get_world_size(), _parallel_position(), layers
    return zlib.crc32(repr((position, shapes)).encode()), fingerprint(tensors[path] for path in paths)


def _verify_optimizer(
    args: Namespace, state: Mapping[str, Any], paths: Collection[str], layers: Sequence[object]
) -> None:
    """Raise CheckpointDamaged if the optimizer's tensors at `paths` differ from the checkpoint's record."""
    saved = getattr(state.get("args"), "trainer_cell_record", {}).get("optimizer")
    if saved:
        loaded = dict(named_tensors(state.get("optimizer")))
        part, checksum = _optimizer_part({path: loaded[path] for path in paths if path in loaded}, layers)
        if saved.get(part, checksum) != checksum:  # Another layout has other parts.
            raise _damage("other moments or master weights", args)


def _layers_of(chunks: Sequence[Module]) -> list[object]:
    return [getattr(module, "layer_number", None) for chunk in chunks for module in chunk.modules()]


def _parallel_position() -> tuple[tuple[int, int], ...]:
    """Return this rank's index and the group's size for each kind of model parallelism."""
    return (
        (mpu.get_tensor_model_parallel_rank(), mpu.get_tensor_model_parallel_world_size()),
        (mpu.get_pipeline_model_parallel_rank(), mpu.get_pipeline_model_parallel_world_size()),
        (mpu.get_expert_model_parallel_rank(), mpu.get_expert_model_parallel_world_size()),
        (mpu.get_expert_tensor_parallel_rank(), mpu.get_expert_tensor_parallel_world_size()),
    )


def weights_part(chunks: Sequence[Module]) -> tuple[int, int]:
    """Return a number that identifies this rank's part of the model, and a checksum of that part."""
    named = [pair for chunk in chunks for pair in chunk.named_parameters()]
    named += [pair for chunk in chunks for pair in chunk.named_buffers() if pair[0].endswith("expert_bias")]
    weights = [(name, weight) for name, weight in named if _is_saved_exactly(weight)]
    return part_of(chunks, weights), fingerprint(weight for _, weight in weights)


def part_of(chunks: Sequence[Module], weights: Iterable[tuple[str, Tensor]]) -> int:
    """Return a number that identifies this rank's part of these weights of a model."""
    shapes = [(name, weight.shape, weight.dtype) for name, weight in weights]
    return zlib.crc32(repr((_parallel_position(), _layers_of(chunks), shapes)).encode())


def _is_saved_exactly(weight: Tensor) -> bool:
    """Return whether a checkpoint restores this tensor bit for bit.

    It does not for quantized weights, or for replicas that the checkpoint takes from another rank of the model.
    """
    is_split = getattr(weight, "tensor_model_parallel", False) or not getattr(weight, "allreduce", True)
    is_replica = getattr(weight, "shared", False) or not (is_split or mpu.get_tensor_model_parallel_rank() == 0)
    return isinstance(raw_tensor(weight), Tensor) and not is_replica
