"""Decide whether the framework's trainer lacks the RoPE scaling of --hf-checkpoint. `rank/rope.py` then adds it."""

from __future__ import annotations

from argparse import Namespace

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.config_summary import ROPE_SCALING, config_file, summarize_config
from megatron_rollout.model.hf_config import read_architecture
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.init_hooks import add_init_hook
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.targets import Feature

#: The only scaling of RoPE that the frameworks can give Megatron, with --use-rope-scaling.
_LLAMA_3_1 = dict(
    rope_type="llama3", factor=8, low_freq_factor=1, high_freq_factor=4, original_max_position_embeddings=8192
)


def architecture_with_missing_rope(args: Namespace) -> Architecture | None:
    """Return the model's architecture if it scales RoPE and the framework alone would not, and otherwise None."""
    options = view(args)
    reads_config = options.megatron_to_hf_mode == "bridge" or options.train_backend == "fsdp"
    if reads_config or options.custom_model_provider_path:
        return None
    checkpoint = options.hf_checkpoint
    if not summarize_config(checkpoint).get(ROPE_SCALING) or (file := config_file(checkpoint)) is None:
        return None
    try:
        architecture = read_architecture(file.parent)
    except ValueError:  # A family that we cannot read trains as in the framework alone.
        return None
    rope = dict(architecture.rope_scaling)
    is_passed = options.use_rope_scaling and _LLAMA_3_1.items() <= rope.items()
    has_own_options = architecture.latent or architecture.attention_layers
    return architecture if rope and not is_passed and not has_own_options else None


def factor_to_check(args: Namespace) -> float | None:
    """Return the config's factor of RoPE scaling, unless the trainer has custom layers, which may apply it."""
    options = view(args)
    if options.train_backend == "fsdp" or options.custom_model_provider_path or options.spec:
        return None
    rope = summarize_config(options.hf_checkpoint).get(ROPE_SCALING, {})
    # `dynamic` changes nothing within the model's length.
    is_scaled = rope.get("rope_type") not in (None, "dynamic") and rope.get("factor") not in (None, 1)
    return float(rope["factor"]) if is_scaled else None


def use_rope_scaling(installed: Installed, args: Namespace) -> None:
    """Make each train actor apply or check the scaling. Raise ConfigError if it is missing and cannot be applied."""
    if view(args).debug_rollout_only:
        return
    is_missing = architecture_with_missing_rope(args) is not None
    if not (is_missing or factor_to_check(args)):
        return
    if not (obstacle := installed.obstacle(Feature.ROPE_SCALING)):
        add_init_hook(args, "trainer_hooks.frameworks.rank.rope.install")
    elif is_missing:
        problem = f"--hf-checkpoint {view(args).hf_checkpoint} scales RoPE, so the trainer would compute another model"
        remedy = f"Use {installed.adapter.release}, or --megatron-to-hf-mode bridge"
        raise ConfigError([f"{problem} than the servers. The plugin cannot correct that here: {obstacle}. {remedy}."])
