"""What trainer cells cannot do with delayed scaling, the FP8 recipe that takes its scales from earlier micro-batches."""

from __future__ import annotations

import logging
import sys
from argparse import Namespace

from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)

_RECIPE = "--fp8-recipe delayed (the default with --fp8-format)"
_REMEDY = "Pass --fp8-recipe tensorwise or blockwise"


def uses_delayed_scaling(args: Namespace) -> bool:
    """Return whether the run trains in FP8 with delayed scaling."""
    return bool(option(args, "fp8")) and option(args, "fp8_recipe") == "delayed"


def warn_about_delayed_scaling(args: Namespace) -> None:
    """Warn if several cells would train with delayed scaling."""
    if uses_delayed_scaling(args) and args.num_trainer_cells > 1:
        logger.warning(
            "%s: each cell takes its FP8 scales from its own micro-batches, so the gradients differ from those of a run "
            "without cells. %s.",
            _RECIPE,
            _REMEDY,
        )


def check_scaling_history(args: Namespace) -> None:
    """Raise RuntimeError if this train actor could not load the history of delayed scaling in a heal.

    The launcher cannot decide that, because it depends on the actor's Transformer Engine and environment variables.
    """
    guard = sys.modules.get("transformer_engine.pytorch._extra_state")  # Releases without it load every pickle.
    if uses_delayed_scaling(args) and guard is not None and not guard.unsafe_pickle_extra_state_enabled():
        raise RuntimeError(
            f"{_RECIPE}: a dead cell could not be replaced, because Transformer Engine refuses to load another cell's "
            f"scaling history. {_REMEDY}. To keep this recipe, set {guard.UNSAFE_PICKLE_EXTRA_STATE_ENV}=1 in "
            "--train-env-vars, or pass --max-cell-restarts 0 to train without replacements"
        )
