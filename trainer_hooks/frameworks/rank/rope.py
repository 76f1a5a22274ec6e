"""Give the model of a train actor the RoPE scaling of --hf-checkpoint, which the frameworks cannot pass to Megatron."""

from __future__ import annotations

import logging
from argparse import Namespace
from typing import Any

from megatron.core.models.common.embeddings import RotaryEmbedding, YarnRotaryEmbedding
from megatron.core.utils import unwrap_model
from torch.nn import Module

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.rope_tables import use_checkpoint_rope
from megatron_rollout.patches import Original
from trainer_hooks.frameworks.options.rope import architecture_with_missing_rope, factor_to_check
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view

logger = logging.getLogger(__name__)


def install(args: Namespace) -> None:
    """Patch the framework in this train actor's process, before it builds the model."""

    @adapter().targets.setup_model.wrapper()
    def setup_with_rope(original: Original, args: Namespace, role: str = "actor", **options: object) -> Any:
        """Scale RoPE as the checkpoint's config says, or check that the model does."""
        built = original(args, role, **options)
        if role == "actor" and view(args).true_on_policy:  # `on_policy.py` scales it.
            return built
        architecture, factor = architecture_with_missing_rope(args), factor_to_check(args)
        for chunk in unwrap_model(built[0]):
            if architecture is not None and use_checkpoint_rope(chunk, architecture):
                continue
            if factor is not None:
                check_scaling(chunk, factor)
            if architecture is not None:
                logger.warning("The trainer's model has its own kind of RoPE, which must apply the config's scaling.")
        return built


def check_scaling(model: Module, factor: float) -> None:
    """Raise ConfigError if the model has only Megatron's own kinds of RoPE, and none of them scales by `factor`."""
    factors = {_factor_of(module) for module in model.modules() if "Rotary" in type(module).__name__}
    if factors and factors.isdisjoint({None, factor}):
        problem = f"--hf-checkpoint scales RoPE by {factor:g} and the trainer by {factors.pop():g}"
        remedy = f"With MLA, pass --rope-type yarn --rotary-scaling-factor {factor:g}. Otherwise, remove the scaling"
        raise ConfigError([f"{problem}, so it would compute another model than the servers. {remedy} from config.json"])


def _factor_of(rope: Any) -> float | None:
    """Return the factor by which a module scales RoPE, or None if that is unknown."""
    if type(rope) is YarnRotaryEmbedding:
        return float(rope.scaling_factor)
    if type(rope) is not RotaryEmbedding:
        return None
    ratios = rope.inv_freq[1:] / rope.inv_freq[:-1]  # Plain frequencies are the powers of one number.
    return 1.0 if rope.inv_freq[0] == 1 and ratios.allclose(ratios[0], rtol=1e-3) else None
