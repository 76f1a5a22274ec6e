"""Give the model of a train actor the RoPE scaling of --hf-checkpoint, which the frameworks cannot pass to Megatron."""

from __future__ import annotations

import logging
from argparse import Namespace
from typing import Any

from megatron.core.utils import unwrap_model

from megatron_rollout.model.rope_tables import use_checkpoint_rope
from megatron_rollout.patches import Original
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.rope import architecture_with_missing_rope

logger = logging.getLogger(__name__)


def install(args: Namespace) -> None:
    """Patch the framework in this train actor's process, before it builds the model."""

    @adapter().targets.setup_model.wrapper()
    def setup_with_rope(original: Original, args: Namespace, role: str = "actor", **options: object) -> Any:
        """Scale RoPE as the checkpoint's config says."""
        built = original(args, role, **options)
        architecture = architecture_with_missing_rope(args)
        if architecture is None or (role == "actor" and view(args).true_on_policy):  # `on_policy.py` scales it.
            return built
        for chunk in unwrap_model(built[0]):
            if not use_checkpoint_rope(chunk, architecture):
                logger.warning("The trainer's model has its own kind of RoPE, which must apply the config's scaling.")
        return built
