"""Save a checkpoint in a framework's train actor, and tell the driver what has come of it."""

from __future__ import annotations

import contextlib
import logging
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.ranks.state import load_raw_tensor, raw_tensor
from trainer_hooks.cells.ranks.undefined_weights import UndefinedWeights
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.checkpoints.background import finalize_write
from trainer_hooks.frameworks.checkpoints.directories import SaveReport, is_complete
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.options.reference_updates import has_moved
from trainer_hooks.frameworks.rank.moved_reference import save_reference, saved_reference
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import WeightBackups
from trainer_hooks.frameworks.seam.settings import Settings

#: The options that make the frameworks do more in a save than write the checkpoint.
_AFTER_CHECKPOINT = ("save_hf", "custom_megatron_post_save_hook_path")
_KNOWN_TO_ALL_RANKS = (CheckpointException, UndefinedWeights)


class SavingRank:
    """A mixin that precedes the framework's train actor. `checkpoints/role_saver.py` calls its methods."""

    # Attributes of the framework's actor.
    args: Namespace
    model: Sequence[torch.nn.Module]
    weights_backuper: WeightBackups
    role: str
    _active_model_tag: str
    _switch_model: Callable[[str], None]

    #: Whether the running save must skip writing Megatron's checkpoint, because it is already complete.
    keeps_checkpoint = False
    #: The rollout of the latest checkpoint that this rank has begun to write.
    _writes: int | None = None

    def _onloaded(self, phase: str) -> contextlib.AbstractContextManager[None]:
        """Run the block with the model on the GPU, and offload it again afterward if it was offloaded before."""
        raise NotImplementedError

    def _without(self, names: Sequence[str]) -> contextlib.AbstractContextManager[None]:
        """Turn these options of the framework off within the block."""
        return options_off(self.args, names)

    def _loaded_with(self) -> Namespace:
        """Return the options with which this rank has loaded its checkpoint."""
        return self.args

    def save_model(
        self,
        rollout_id: int,
        force_sync: bool = False,
        *,
        keep_checkpoint: bool = False,
        for_recovery: bool = False,
        may_fail: bool = False,
    ) -> SaveReport:
        """Save a checkpoint with the framework's `save_model`.

        If the previous background save failed, this one is synchronous.

        Args:
            keep_checkpoint: Skip Megatron's checkpoint, and do only what follows it, such as an export.
            for_recovery: Write only Megatron's checkpoint, without exports or post-save hooks.
            may_fail: Report a failed or refused write instead of raising, if all ranks of the cell learn of it.
        """
        with self._onloaded("save"):
            fault_point("checkpoint")
            earlier = self._finalize(blocking=True)
            turned_off = [*_AFTER_CHECKPOINT] if for_recovery else []
            turned_off += ["async_save"] if force_sync or earlier.failure else []
            self.keeps_checkpoint = keep_checkpoint
            self._use_policy()
            try:
                if not keep_checkpoint:
                    self._writes = rollout_id
                    if self.role == "actor" and has_moved(self._loaded_with(), rollout_id):
                        save_reference(self.args, rollout_id, self.model, self._backups())
                with self._without(turned_off), _hide_overwrite_warning(for_recovery):
                    super().save_model(rollout_id, force_sync=force_sync)  # type: ignore[misc]
            except (*_KNOWN_TO_ALL_RANKS, OSError, RuntimeError) as error:  # torch reports some writes as RuntimeError.
                if not (may_fail and (isinstance(error, _KNOWN_TO_ALL_RANKS) or dist.get_world_size() == 1)):
                    raise
                return earlier._replace(error=first_line(error))
            return SaveReport(earlier.complete | self._completed(), earlier.failure)

    def _use_policy(self) -> None:
        """Put the policy's weights into the model, where a start or an aborted attempt may have left the reference's."""
        if self.role == "actor" and self._active_model_tag != "actor":
            self._switch_model("actor")

    def restore_reference(self) -> None:
        """Give the reference model the updates that it had got at the loaded checkpoint."""
        if self.role != "actor" or not view(self.args).ref_update_interval:
            return
        args = self._loaded_with()
        rollout = loaded_rollout(args)
        if rollout is not None and Settings(args).loaded_reference and "ref" in self.weights_backuper.backup_tags:
            with self._onloaded("check"):
                self._switch_model("actor")  # The framework has loaded the reference model last.
                self._load_backup("ref", saved_reference(args, rollout, self.model, self._backups()))

    def complete_save(self) -> SaveReport:
        """Wait for the files of an asynchronous save, and finalize it."""
        with self._onloaded("save"):
            return self._finalize(blocking=True)

    def _finalize(self, *, blocking: bool) -> SaveReport:
        failure = finalize_write(blocking=blocking) if view(self.args).async_save else ""
        return SaveReport(self._completed(), failure)

    def _completed(self) -> frozenset[int]:
        """Return the rollout of this rank's latest save, as a set, if that checkpoint is complete.

        Only rank 0 reports it, because rank 0 writes the checkpoint's last file.
        """
        if self._writes is None or dist.get_rank() != 0 or not is_complete(view(self.args).save or "", self._writes):
            return frozenset()
        return frozenset({self._writes})

    def _backups(self) -> dict[str, dict[str, Any]]:
        backups = self.weights_backuper
        return {tag: {name: raw_tensor(t) for name, t in backups.get(tag).items()} for tag in backups.backup_tags}

    def _load_backup(self, tag: str, saved: Mapping[str, Any]) -> None:
        if tag not in self.weights_backuper.backup_tags:
            self.weights_backuper.backup(tag)
        backup = self.weights_backuper.get(tag)
        for name, tensor in saved.items():
            load_raw_tensor(backup[name], tensor)


@contextlib.contextmanager
def _hide_overwrite_warning(for_recovery: bool) -> Iterator[None]:
    """Hide Megatron's warning that it overwrites an incomplete checkpoint, if this is a recovery checkpoint.

    Megatron mistakes the marker file in that checkpoint's directory for the remains of a corrupted checkpoint.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        return not (for_recovery and record.getMessage().startswith("Overwriting old incomplete"))

    megatron_logger = logging.getLogger("megatron.core.dist_checkpointing.serialization")
    megatron_logger.addFilter(is_shown)
    try:
        yield
    finally:
        megatron_logger.removeFilter(is_shown)


@contextlib.contextmanager
def options_off(args: Namespace, names: Sequence[str]) -> Iterator[None]:
    """Turn these options of a save off within the block.

    From 0.21 on, Megatron reads them from its run config, into which the framework has copied `args` at its start.
    """
    run_config = getattr(sys.modules.get("megatron.training.global_vars"), "_GLOBAL_RUN_CONFIG", None)
    with contextlib.ExitStack() as restore:
        for options in (args, run_config.checkpoint) if run_config else (args,):
            for name in names:
                if value := getattr(options, name, None):
                    restore.callback(object.__setattr__, options, name, value)  # A framework may have frozen them.
                    object.__setattr__(options, name, False if value is True else None)
        yield
