"""Save and resume an adapter in Miles' own format, in our cells and under Miles' controller alike.

Miles resumes through --lora-adapter-path, which the launcher points at the run's checkpoint. Alone, it would then copy
that trained adapter into the reference model and the teacher, because it loads only their frozen weights.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from miles.backends.megatron_utils.lora.checkpoint import AdapterRestore, DistributedOptimizerMembers
from miles.backends.training_utils.checkpoint.adapter.adapter_state import AdapterState
from miles.backends.training_utils.model_companion import (
    ModelCompanionInstallationUtils,
    ModelCompanionWeightVersionUtils,
)

from megatron_rollout.patches import Original
from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, check_digest, file_digest
from trainer_hooks.cells.ranks.state import weight_values
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.optimizer_options import keeping_options
from trainer_hooks.frameworks.checkpoints.record import part_of
from trainer_hooks.frameworks.miles.hooks import rank_options
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.rank.saving import SavingRank
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.migrations.adapter_state import Position, join_shards


def is_frozen(name: str, weight: object) -> bool:
    """Return whether a model's tensor belongs to the base model. Miles keeps its weight version in a parameter too."""
    is_companion = ModelCompanionInstallationUtils.is_companion_parameter(name)
    return isinstance(weight, torch.nn.Parameter) and not (weight.requires_grad or is_companion)


class AdapterSaves(SavingRank):
    """Completes and verifies the checkpoints of an adapter. Without --lora-rank, it changes nothing."""

    # Attributes of Miles' actor.
    optimizer: Any
    opt_param_scheduler: Any
    adapter_slots: Any
    _named_actor_weights: Callable[[], Iterator[tuple[str, torch.Tensor]]]

    #: The adapter's part of each further model at a resume, by the tag of that model's backup.
    _other_adapters: Mapping[str, Mapping[str, torch.Tensor]] = {}

    def wrap_adapter_saves(self) -> None:
        """Call this before the model is built."""

        @MilesTargets.save_adapter.wrapper()
        def save_with_manifest(original: Original, *arguments: object, **options: object) -> None:
            """Complete an adapter's checkpoint, for which Miles writes no tracker file and no checksums."""
            if not self.keeps_checkpoint and self._writes is not None:
                with self._without(["no_save_optim"]):  # A resume loads an adapter's state whole.
                    original(*arguments, **options)
                self._complete(self._writes)

        @MilesTargets.load_adapter.wrapper()
        def resume_adapter(original: Original, model: object, config: Any, **options: Any) -> object:
            """Resume with the command's optimizer options, and with the adapter that the reference model had."""

            def load(path: str, without_optimizer: bool) -> object:
                selected = config.model_copy(update={"lora_adapter_path": path})
                return original(model, selected, **options | {"adapter_no_load_optim": without_optimizer})

            if (resumed := Settings(rank_options).resumed_adapter) is None:
                return original(model, config, **options)
            checkpoint, first_adapter = resumed
            if first_adapter and (config.kl_coef or config.use_kl_loss or config.use_opd):
                load(first_adapter, True)
            first = {name: weight.detach().to("cpu", copy=True) for name, weight in self._adapter().items()}
            self._other_adapters = {"ref": first, "teacher": first}
            return self._resume(Path(checkpoint), load, options["adapter_no_load_optim"])

    def _resume(self, checkpoint: Path, load: Callable[[str, bool], object], no_load_optim: bool) -> object:
        manifest, rollout = adapters.read_manifest(checkpoint), int(checkpoint.name.removeprefix("iter_"))
        # `restore_reference` finds the checkpoint by these, which name the base model so far.
        vars(rank_options).update(load=str(checkpoint.parent), ckpt_step=rollout, finetune=False)
        for name, digest in _share_of(sorted(adapters.digests_of(manifest).items())):
            check_digest(checkpoint / name, digest)
        part, checksum = self.base_checksum
        self.check_base(manifest.get("base", {}).get(part, checksum))  # Another layout has other parts.
        with keeping_options(self.optimizer, self.opt_param_scheduler):
            if manifest["digests"]:
                self._load_trainer_state(checkpoint, manifest)
                return AdapterRestore(rollout, scheduler_restored=True, first_rollout=0)
            # Release 0.8.0 has left out the moments with --no-save-optim.
            return load(str(checkpoint / "adapter"), no_load_optim and "files" not in manifest)

    def _load_auxiliary_checkpoints(self) -> None:
        super()._load_auxiliary_checkpoints()  # type: ignore[misc]
        for tag in self._other_adapters.keys() & set(self.weights_backuper.backup_tags):
            self._load_backup(tag, self._other_adapters[tag])
        self._other_adapters = {}

    def _adapter(self) -> dict[str, torch.Tensor]:
        return {name: weight for name, weight in self._named_actor_weights() if weight.requires_grad}

    def _frozen(self) -> dict[str, torch.Tensor]:
        return {name: weight for name, weight in self._named_actor_weights() if is_frozen(name, weight)}

    def _backups(self) -> dict[str, dict[str, Any]]:
        """Leave out the frozen weights, which every rank loads itself."""
        frozen, backups = self._frozen() if self.args.lora_rank else {}, super()._backups()
        return {tag: {name: saved[name] for name in saved if name not in frozen} for tag, saved in backups.items()}

    @functools.cached_property
    def base_checksum(self) -> tuple[str, int]:
        """A name for this rank's part of the base model, and its checksum."""
        frozen = self._frozen().items()
        return str(part_of(self.model, frozen)), fingerprint(t for _, weight in frozen for t in weight_values(weight))

    def check_base(self, checksum: int) -> None:
        """Raise CheckpointDamaged unless this rank's part of the base model has that checksum."""
        if checksum != self.base_checksum[1]:
            raise CheckpointDamaged(
                f"the adapter was trained on other base weights than rank {dist.get_rank()} has loaded. Restore that "
                "model, or name the right one in --ref-load"
            )

    def _complete(self, rollout: int) -> None:
        """Write the manifest and the tracker file. Collective over the cell."""
        checkpoint = path_of(rank_options.save, rollout)
        listed = [sorted(checkpoint.glob("adapter/adapter_state/*")) if dist.get_rank() == 0 else []]
        dist.broadcast_object_list(listed, src=0)
        digests = {str(file.relative_to(checkpoint)): file_digest(file) for file in _share_of(listed[0])}
        by_rank: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(by_rank, (self.base_checksum, digests))
        if dist.get_rank() == 0:
            files = {name: digest for _, digests in by_rank for name, digest in digests.items()}
            adapters.write_manifest(checkpoint, rank_options, (), files=files, base=dict(base for base, _ in by_rank))
            track(rank_options.save, rollout)

    def _load_trainer_state(self, checkpoint: Path, manifest: adapters.Manifest) -> None:
        """Load a checkpoint of our cells in Miles v0.1.0, whose own files lack the moments and the master weights."""
        files = [adapters.state_file(checkpoint, rank) for rank in range(len(manifest["digests"]))]
        saved, adapter = join_shards(files, _position()), self._adapter()
        shapes = {name: master.shape for name, (master, _, _) in saved.tensors.items()}
        if differing := sorted(shapes.items() ^ {name: weight.shape for name, weight in adapter.items()}.items()):
            raise CheckpointDamaged(
                f"the adapter in {checkpoint} does not fit this model at {differing[0][0]}; resume with its "
                f"--target-modules {manifest['layout'].get('--target-modules')}, or with release 0.8.0 and Miles v0.1.0"
            )
        slots, precision_aware = self.adapter_slots, self.args.backend.use_precision_aware_optimizer
        members = DistributedOptimizerMembers(slots, self.optimizer, self.model, precision_aware=precision_aware)
        by_weight = {weight: saved.tensors[name] for name, weight in adapter.items()}
        wholes, specs = [by_weight[weight] for weight in slots.slot_parameters(0)], members.get_local_shard_specs(0)
        pieces = list(zip(slots.piece_parameter(0, members._holds()), specs, strict=True))
        masters_and_moments = (
            [wholes[index][kind].flatten()[offsets.cpu()].view(spec.local_shape) for (index, offsets), spec in pieces]
            for kind in range(3)
        )
        members.import_adapter_state(0, AdapterState(specs, *masters_and_moments, step=saved.steps))
        members.finish_import_adapter_state(0)
        if self.opt_param_scheduler is not None:
            self.opt_param_scheduler.load_state_dict(saved.scheduler)
        ModelCompanionWeightVersionUtils.set_weight_version(self.model, saved.steps)
        self._other_adapters = {**self._other_adapters, **saved.backups}


def _share_of[T](files: list[T]) -> list[T]:
    """Return the files that this rank reads for their digests."""
    return files[dist.get_rank() :: dist.get_world_size()]


def _position() -> Position:
    expert_tp, ep = mpu.get_expert_tensor_parallel_world_size(), mpu.get_expert_model_parallel_world_size()
    expert_rank = mpu.get_expert_tensor_parallel_rank() + expert_tp * mpu.get_expert_model_parallel_rank()
    return Position(
        stage=(mpu.get_pipeline_model_parallel_rank(), mpu.get_pipeline_model_parallel_world_size()),
        dense=(mpu.get_tensor_model_parallel_rank(), mpu.get_tensor_model_parallel_world_size()),
        experts=(expert_rank, expert_tp * ep) if ep > 1 else None,
    )
