"""Give Miles' actor its weights whenever it wakes up, and recover those of a checkpoint that was saved without them.

With --offload-train, Miles frees Megatron's parameter buffer without a backup, and fills it again only in a training
step. Its scripts also wake the actor for a save beside a critic, and for an evaluation's export.
"""

from __future__ import annotations

import functools
import logging
from argparse import Namespace
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.backends.megatron_utils.rematerialize_utils import build_main_cast_context
from torch_memory_saver import torch_memory_saver

from trainer_hooks.cells.memory import cpu_capacity
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.cells.ranks.undefined_weights import UndefinedWeights, check_model
from trainer_hooks.frameworks.seam.settings import Settings

logger = logging.getLogger(__name__)


class RestoringRank(MegatronTrainRayActor):
    """Miles' train actor. This is a subclass, because a patch would not reach the methods that Ray calls remotely."""

    #: With rematerialization, a weight update pauses the parameter buffer, which a sleep leaves on the GPU.
    _has_updated_since_wake_up = False
    #: Whether Miles is about to restore the weights itself, so that a wake-up can save that copy.
    _will_restore = False

    def wake_up(self) -> None:
        wakes_actor = self._asleep and self.role == "actor"  # A critic's weights have a backup in the memory saver.
        if wakes_actor and self.args.rematerialize_param_from_master_weight and not self._has_updated_since_wake_up:
            torch_memory_saver.pause(tag="param_buffer")  # Miles resumes all tags, which is fatal for a resident one.
        self._has_updated_since_wake_up = False
        super().wake_up()
        if wakes_actor and not self._will_restore:
            self._switch_model("actor")

    # Miles' RPC server reads the signature. The name must stay ours, because Ray pickles the method by it.
    @functools.wraps(MegatronTrainRayActor.train, assigned=["__annotations__"])
    def train(self, *arguments: object, **options: object) -> object:
        self._will_restore = self.args.compute_advantages_and_returns
        try:
            return super().train(*arguments, **options)
        finally:
            self._will_restore = False

    def _update_receiver_weights(self, *arguments: object, **options: object) -> object:
        result = super()._update_receiver_weights(*arguments, **options)
        self._has_updated_since_wake_up = True
        return result

    def _load_auxiliary_checkpoints(self) -> None:
        """Miles calls this once the actor has loaded its checkpoint, and then takes the backup of its weights."""
        self._check_loaded_weights()
        super()._load_auxiliary_checkpoints()

    def _check_loaded_weights(self) -> None:
        if not self.args.lora_rank:
            _recover_if_undefined(self.args, self.model, self.optimizer)


def retain_host_buffer(args: Namespace) -> None:
    """Do what --offload-train-retain-host-backup does, if this node has ample memory. The driver's node may differ."""
    gigabytes = cpu_capacity() / 1e9
    if is_ample := gigabytes >= Settings(args).retains_buffer_from_gb:
        torch_memory_saver.retain_cpu_backup = True
    logger.info("With %.0f GB of host memory, the offload buffer is %s.", gigabytes, "kept" if is_ample else "freed")


def _recover_if_undefined(config: Any, model: Sequence[Any], optimizer: Any) -> None:
    """Take undefined weights from the optimizer's master weights, or raise CheckpointDamaged. Collective."""
    try:
        return check_model(model)
    except UndefinedWeights as error:
        problem = f"--load {config.backend.load} has no weights ({error})"
    remedy = "load an earlier checkpoint, or resume training with this one's optimizer, if that has master weights"
    damage = CheckpointDamaged(f"{problem}, and no master weights were loaded to replace them; {remedy}")
    can_recover = [False] * dist.get_world_size()
    dist.all_gather_object(can_recover, optimizer is not None and _has_separate_masters(config.backend, model))
    if not all(can_recover):
        raise damage
    build_main_cast_context(config, model=model, optimizer=optimizer).cast_main_to_params()
    for chunk in model:
        chunk.start_param_sync(force_sync=True)
    try:
        check_model(model)
    except UndefinedWeights:  # The optimizer's state was not loaded, and has been initialized from these weights.
        raise damage from None
    if dist.get_rank() == 0:
        logger.warning("%s, so they were taken from its optimizer's master weights.", problem)


def _has_separate_masters(options: Namespace, model: Sequence[torch.nn.Module]) -> bool:
    """Return whether the optimizer has a whole copy of each weight. It updates a weight in float32 in place."""
    keeps_only_low_bits = options.use_precision_aware_optimizer and not options.optimizer_cpu_offload
    trained = (weight for chunk in model for weight in chunk.parameters() if weight.requires_grad)
    return not keeps_only_low_bits and all(weight.dtype != torch.float32 for weight in trained)
