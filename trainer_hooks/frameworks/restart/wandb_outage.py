"""Keep an outage of W&B from delaying or ending a run that restarts.

W&B's `finish` waits for as long as its service is down, and its `init` then fails.
"""

from __future__ import annotations

import logging
import os
import sys
from argparse import Namespace
from dataclasses import replace
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState

logger = logging.getLogger(__name__)


def outlast_wandb_outages(args: Namespace) -> None:
    """Patch W&B in the driver. `args` must be the options that the script passes on to its actors.

    A launch falls back to W&B's offline mode only if an earlier one has connected, so a wrong key still is an error.
    """
    import wandb  # Only runs with --use-wandb need it.

    tolerated = (wandb.Error,) if RestartState.current().has_reached_wandb else ()

    @wrapper_of("wandb", "login")
    def login(original: Original, *given: object, **named: object) -> Any:
        """Let a restart go on to `wandb.init` while W&B is down."""
        try:
            return original(*given, **named)
        except tolerated:
            return False

    @wrapper_of("wandb", "init")
    def init(original: Original, *given: object, **named: object) -> Any:
        """Let a restart log offline while W&B is down."""
        try:
            run = original(*given, **named)
        except tolerated as error:
            logger.warning(
                "W&B cannot be reached (%s), so this launch logs offline. To upload its metrics, run `wandb sync` on "
                "the folders wandb/offline-run-* of each node, which are in --wandb-dir if that is set.",
                error,
            )
            args.wandb_mode = os.environ["WANDB_MODE"] = "offline"
            wandb.teardown()  # W&B's helper process still holds the run's ID.
            return original(*given, **named | {"settings": wandb.Settings(mode="offline")})
        replace(RestartState.current(), has_reached_wandb=True).make_current()
        return run

    @wrapper_of("wandb", "finish")
    def finish(original: Original, *given: object, **named: object) -> None:
        """Leave the flush to W&B's exit handler if the script is failing, so that the cells can save first."""
        if sys.exception() is None:
            original(*given, **named)
