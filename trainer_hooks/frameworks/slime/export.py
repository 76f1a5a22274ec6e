"""slime's conversion of Megatron's parameters to Hugging Face's tensors, and the staging of its --save-hf."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from slime.backends.megatron_utils.megatron_to_hf import convert_to_hf
from transformers import AutoConfig

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.rank.exports import staged_export
from trainer_hooks.frameworks.seam.adapter import NamedTensors
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def converted(options: Namespace, parameters: NamedTensors) -> NamedTensors:
    """Convert as a weight update does, but without quantization."""
    model = (
        options.model_name or type(AutoConfig.from_pretrained(options.hf_checkpoint, trust_remote_code=True)).__name__
    )
    for name, parameter in parameters:
        yield from convert_to_hf(options, model.lower(), f"module.module.{name}", parameter)


def stage_exports(_: Namespace) -> None:
    """Run in each train actor."""

    @SlimeTargets.export_model.wrapper()
    def export_by_renaming(original: Original, args: Namespace, output_dir: Path, *given: object) -> None:
        """Make --save-hf appear only when it is complete."""
        with staged_export(str(output_dir), args.hf_checkpoint) as staging:
            original(args, staging, *given)
