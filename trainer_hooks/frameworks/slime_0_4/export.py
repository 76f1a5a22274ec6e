"""slime's conversion of Megatron's parameters to Hugging Face's tensors."""

from __future__ import annotations

from argparse import Namespace

from slime.backends.megatron_utils.megatron_to_hf import convert_to_hf
from transformers import AutoConfig

from trainer_hooks.frameworks.adapter import NamedTensors


def converted(options: Namespace, parameters: NamedTensors) -> NamedTensors:
    """Convert as a weight update does, but without quantization."""
    model = (
        options.model_name or type(AutoConfig.from_pretrained(options.hf_checkpoint, trust_remote_code=True)).__name__
    )
    for name, parameter in parameters:
        yield from convert_to_hf(options, model.lower(), f"module.module.{name}", parameter)
