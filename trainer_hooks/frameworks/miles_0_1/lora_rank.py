"""Heals and checkpoints for LoRA training in a rank of Miles' trainer cells.

Every rank starts as it would in a new run, and so loads the frozen base model and the reference model itself. A heal
and a checkpoint then hold the same state: everything except the frozen weights.
"""

from __future__ import annotations

import functools
import importlib
import shutil
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import UntypedStorage

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, Snapshot, check_digest
from trainer_hooks.cells.ranks.state import weight_values
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.optimizer_options import keeping_options
from trainer_hooks.frameworks.miles_0_1.lora_options import adapter_checkpoint
from trainer_hooks.frameworks.miles_0_1.push import PushingRank
from trainer_hooks.frameworks.settings import Settings

#: The files that Miles writes, and later looks for, on each rank.
_RANK_FILES = ("adapter_megatron_rank{}.pt", "training_state_rank{}.pt")


class LoraRank(PushingRank):
    """A rank of Miles whose heals and checkpoints leave out LoRA's frozen weights. Without --lora-rank, it does nothing."""

    def init(self, args: Namespace, role: str, **options: Any) -> int:
        if not args.lora_rank:
            return super().init(args, role, **options)
        selected = None if args.trainer_cell.is_replacement else adapter_checkpoint(args)
        vars(args).update(Settings(args).base_model_options or {})
        self.loads_frozen_weights = True
        self._patch_saves()
        _pass_on_per_token_loss(args)
        start = super().init(args, role, **options)
        if selected is None:
            return start
        rollout, checkpoint = selected
        with self._onloaded("check"):
            self._load_checkpoint(checkpoint)
        return rollout + 1

    def _patch_saves(self) -> None:
        from miles.backends.megatron_utils import model

        @wrapper_of(model, "save_checkpoint_with_lora", params=("iteration",))
        def save_with_state(original: Original, rollout: int, *arguments: object) -> None:
            """Save the whole training state beside Miles' adapter, unless another cell has done so."""
            if not self.keeps_checkpoint:
                original(rollout, *arguments)
                self._save_checkpoint(rollout)

    def state(self) -> dict[str, Any]:
        state = super().state()
        if not self.loads_frozen_weights:
            return state
        from miles.backends.megatron_utils.update_weight.common import named_params_and_buffers

        for chunk, chunk_state in zip(self.model, state["model"], strict=True):
            for name, value in chunk.state_dict(keep_vars=True).items():
                if _is_frozen(value):
                    del chunk_state[name]
        for name, weight in named_params_and_buffers(self.args, self.model, convert_to_global_name=False):
            if _is_frozen(weight):
                for backup in state["backups"].values():
                    del backup[name]
        return state | {"base": self._base_checksum}

    def load_state(self, state: Mapping[str, Any]) -> None:
        if self.loads_frozen_weights and state["base"] != self._base_checksum:
            raise CheckpointDamaged(
                f"the adapter was trained on other base weights than rank {dist.get_rank()} has loaded from "
                f"{self.args.load}. Restore that model, or name the right one in --ref-load"
            )
        super().load_state(state)

    @functools.cached_property
    def _base_checksum(self) -> int:
        frozen = [weight for chunk in self.model for weight in chunk.parameters() if _is_frozen(weight)]
        return fingerprint(tensor for weight in frozen for tensor in weight_values(weight))

    def _save_checkpoint(self, rollout: int) -> None:
        """Add this cell's state to what Miles has saved, and complete the checkpoint. Collective over the cell."""
        checkpoint = path_of(self.args.save, rollout)
        self._copy_for_other_cells(checkpoint / "adapter")
        file = adapters.state_file(checkpoint, dist.get_rank())
        file.parent.mkdir(exist_ok=True)
        digests = [""] * dist.get_world_size()
        dist.all_gather_object(digests, Snapshot(self.state()).write(file))
        if dist.get_rank() == 0:
            adapters.write_for_peft(checkpoint)
            adapters.write_manifest(checkpoint, self.args, digests)
            track(self.args.save, rollout)

    def _copy_for_other_cells(self, directory: Path) -> None:
        """Copy this rank's adapter files to the names of the same rank in the other cells.

        Miles without cells, on all the run's GPUs, needs a file for every rank. These are copies and not links, because
        Miles would later write through a link.
        """
        rank = dist.get_rank()
        for name in _RANK_FILES:
            for cell in range(1, self.args.num_trainer_cells):
                other_rank = rank + cell * dist.get_world_size()
                shutil.copyfile(directory / name.format(rank), directory / name.format(other_rank))
                self.moved()

    def _load_checkpoint(self, checkpoint: Path) -> None:
        file = adapters.state_file(checkpoint, dist.get_rank())
        check_digest(file, adapters.read_manifest(checkpoint)["digests"][dist.get_rank()])
        state = torch.load(file, map_location=_on_own_device, weights_only=True)
        del state["sleeps"]  # This entry matters only at the end of a heal.
        with keeping_options(self.optimizer, self.opt_param_scheduler):
            self.load_state(state)


def _pass_on_per_token_loss(args: Namespace) -> None:
    @wrapper_of(importlib.import_module("megatron.bridge").AutoBridge, "to_megatron_provider")
    def with_per_token_loss(original: Original, *arguments: object, **options: object) -> Any:
        """Tell a LoRA model about --calculate-per-token-loss. Otherwise its loss depends on how cells pack samples."""
        provider = original(*arguments, **options)
        provider.calculate_per_token_loss = args.calculate_per_token_loss
        return provider


def _is_frozen(value: object) -> bool:
    """Return whether `value` is a frozen parameter. Buffers never are, because training changes an MoE router's bias."""
    return isinstance(value, torch.nn.Parameter) and not value.requires_grad


def _on_own_device(storage: UntypedStorage, saved_on: str) -> Any:
    """A `map_location` for `torch.load` that puts GPU tensors on this rank's GPU, and not on the one that saved them.

    This matters because the optimizer keeps the tensors that it is given.
    """
    return storage if saved_on == "cpu" else storage.cuda()
