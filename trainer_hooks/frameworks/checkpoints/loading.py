"""Load the checkpoint that a resume has chosen, while the tracker file still names another."""

from __future__ import annotations

import os
from types import ModuleType

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.checkpoints.identity import resumed_rollout


def load_chosen_checkpoint(model: ModuleType) -> None:
    """Make Megatron in this rank load the checkpoint chosen for the resume, whatever the tracker file names.

    --ckpt-step cannot do this: it cannot name rollout 0, and would also apply to the reference model.
    """

    @wrapper_of("megatron.training.checkpointing", "read_metadata")
    def read_chosen(original: Original, tracker: str, *arguments: object, **options: object) -> object:
        """Load the checkpoint that a resume has chosen, so that no file changes before that has worked."""
        tracked = original(tracker, *arguments, **options)
        rollout = resumed_rollout(model.get_args(), os.path.dirname(tracker))
        return tracked if rollout is None else (rollout, False)
