"""Give the model of a train actor the RoPE scaling of --hf-checkpoint, which the frameworks cannot pass to Megatron."""

from __future__ import annotations

import importlib
import logging
from argparse import Namespace
from typing import Any

from megatron.core.utils import unwrap_model

from megatron_rollout.model.rope_tables import use_checkpoint_rope
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.options.rope import architecture_with_missing_rope
from trainer_hooks.frameworks.settings import Settings, option

logger = logging.getLogger(__name__)


def install(args: Namespace) -> None:
    """Patch the framework in this train actor's process, before it builds the model."""
    framework = Settings(args).framework
    model = importlib.import_module(f"{framework}.backends.megatron_utils.model")

    @wrapper_of(model, "setup_model_and_optimizer", params=("args", "role"))
    def setup_with_rope(original: Original, args: Namespace, role: str = "actor", **options: object) -> Any:
        """Scale RoPE as the checkpoint's config says."""
        built = original(args, role, **options)
        architecture = architecture_with_missing_rope(args)
        if architecture is None or (role == "actor" and option(args, "true_on_policy")):  # `on_policy.py` scales it.
            return built
        for chunk in unwrap_model(built[0]):
            if not use_checkpoint_rope(chunk, architecture):
                logger.warning("The trainer's model has its own kind of RoPE, which must apply the config's scaling.")
        return built
