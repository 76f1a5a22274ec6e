"""Tell the errors after which a restart can help from those that it would only repeat."""

from __future__ import annotations

import re

from megatron_rollout.ray_utils import ray
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.frameworks.server_losses import NoLiveEngines


class RestartFailed(NoLiveCells):
    """The launcher has restarted the run, and its cells, its servers or their first weight update have failed."""


def fatal_loss(error: BaseException | None) -> str:
    """If `error` comes from losing processes, so that a restart can help, describe that loss. Otherwise return ""."""
    while error is not None:
        if isinstance(error, NoLiveCells | NoLiveEngines):
            return first_line(error).partition(": ")[2]
        # Ranks fetch their samples from the rollout manager, and report a failure only as text.
        if isinstance(error, StepFailed) and re.search(r"\b(OwnerDied|ObjectLost)Error\b", str(error)):
            return "the samples were lost with the rollout manager or its node"
        if isinstance(error, ray.exceptions.RayActorError) and getattr(error, "actor_init_failed", False):
            return ""
        losses = ray.exceptions.RayActorError, ray.exceptions.ObjectLostError, ray.exceptions.OutOfMemoryError
        if isinstance(error, losses):
            return f"the rollout manager or another actor outside the cells died ({first_line(error)})"
        error = getattr(error, "cause", None) or error.__cause__
    return ""


def spares_trainers(error: BaseException | None) -> bool:
    """Return whether the trainer cells survived the `fatal_loss` behind `error`, and their weights did not cause it."""
    loss = fatal_loss(error)
    while error is not None and not isinstance(error, NoLiveCells):
        error = getattr(error, "cause", None) or error.__cause__
    return bool(loss) and isinstance(error, RecoveryTimeout | None) and "weights are not finite" not in loss
