"""Load the checkpoint that a resume has chosen, while the tracker file still names another."""

from __future__ import annotations

import importlib
import os

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.checkpoints.identity import resumed_rollout
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.runs.folders import TRACKER


def load_chosen_checkpoint() -> None:
    """Make Megatron in this rank load the checkpoint chosen for the resume, whatever the tracker file names.

    --ckpt-step cannot do this: it cannot name rollout 0, and would also apply to the reference model.
    """

    @wrapper_of("megatron.training.checkpointing", "read_metadata")
    def read_chosen(original: Original, tracker: str, *arguments: object, **options: object) -> object:
        """Load the checkpoint that a resume has chosen, so that no file changes before that has worked."""
        tracked = original(tracker, *arguments, **options)
        rollout = resumed_rollout(adapter().targets.get_args.get()(), os.path.dirname(tracker))
        return tracked if rollout is None else (rollout, False)

    checkpointing = importlib.import_module("megatron.training.checkpointing")
    if not hasattr(checkpointing, "_resolve_load_iteration"):
        return

    @wrapper_of("megatron.training.checkpointing", "_resolve_load_iteration", params=("load_dir", "ckpt_step"))
    def resolve_by_tracker(original: Original, load_dir: str | None, *, ckpt_step: int | None = None) -> object:
        """Follow the tracker file as the driver does, although megatron-core 0.21 prefers `latest_train_state.pt`."""
        if load_dir is None or not os.path.isfile(tracker := os.path.join(load_dir, TRACKER)):
            return original(load_dir, ckpt_step=ckpt_step)
        rollout, is_release = checkpointing.read_metadata(tracker)
        return ckpt_step or rollout, is_release, tracker
