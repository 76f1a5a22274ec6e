"""LoRA in a rank of our trainer cells. Every rank loads the frozen weights itself, so a heal copies only the others."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from miles.backends.megatron_utils.lora.checkpoint import AdapterRestore

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.miles.lora.checkpoints import AdapterSaves, is_frozen
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank


class AdapterCell(AdapterSaves, FrameworkRank):
    """Without --lora-rank, this class changes nothing."""

    # Attributes of Miles' actor.
    with_ref: bool
    with_opd_teacher: bool
    _weight_sync_reads_tms_backup: bool

    def init(self, args: Namespace, role: str, **options: Any) -> int:
        self.loads_frozen_weights = bool(args.lora_rank)
        start = super().init(args, role, **options)
        if args.lora_rank and args.megatron_to_hf_mode == "bridge":
            over_cells = MilesTargets.finalize_model_grads.get()
            reason = "The bridge finalizes a LoRA model's gradients, which must be reduced across cells too."
            patch("megatron.bridge.peft.utils", "finalize_model_grads", over_cells, reason=reason)
        return start

    @property
    def _switches_models(self) -> bool:
        """Ignore --keep-old-actor, which a retried rollout turns on, and for which the adapter's backup is enough."""
        return self.with_ref or self.with_opd_teacher

    @property
    def _host_backup_skips_frozen_params(self) -> bool:
        """Cells always back up the weights, but not a base model of which the memory saver has a copy."""
        return bool(super()._host_backup_skips_frozen_params or self._weight_sync_reads_tms_backup)  # type: ignore[misc]

    def _resume(self, checkpoint: Path, *arguments: Any) -> object:
        """A replacement reads no checkpoint, because the run may have deleted that one."""
        return AdapterRestore(None, False, 0) if self.awaits_heal else super()._resume(checkpoint, *arguments)

    def state(self) -> dict[str, Any]:
        state = super().state()
        if not self.loads_frozen_weights:
            return state
        for chunk, chunk_state in zip(self.model, state["model"], strict=True):
            for name, weight in chunk.state_dict(keep_vars=True).items():
                if is_frozen(name, weight):
                    del chunk_state[name]
        return state | {"base": self.base_checksum[1], "first_rollout": self._schedule_first_rollout}

    def load_state(self, state: Mapping[str, Any]) -> None:
        if self.loads_frozen_weights:
            self.check_base(state["base"])
            self._schedule_first_rollout: int = state["first_rollout"]
        super().load_state(state)
