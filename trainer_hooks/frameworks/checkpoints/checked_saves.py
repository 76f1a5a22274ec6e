"""Keep the framework from saving undefined weights, with or without trainer cells."""

from __future__ import annotations

import inspect
from argparse import Namespace

from megatron_rollout.patches import Original
from trainer_hooks.cells.ranks.undefined_weights import check_model
from trainer_hooks.frameworks.seam.adapter import adapter


def check_saves(args: Namespace | None = None) -> None:
    """Make each save of this train actor raise UndefinedWeights before it writes anything."""

    @adapter().targets.save.wrapper()
    def check_and_save(original: Original, *arguments: object, **options: object) -> object:
        """Refuse to save weights that are not finite, or all zero."""
        check_model(inspect.signature(original).bind(*arguments, **options).arguments["model"])
        return original(*arguments, **options)
