"""The conversion of Megatron's parameters to Hugging Face's tensors in Miles v0.1.0."""

from __future__ import annotations

from argparse import Namespace

from miles.backends.megatron_utils.megatron_to_hf import convert_to_hf
from miles.utils.hf_config import load_hf_config

from trainer_hooks.frameworks.adapter import NamedTensors


def converted(options: Namespace, parameters: NamedTensors) -> NamedTensors:
    """Convert as a weight update does, but without quantization."""
    model = options.model_name or type(load_hf_config(options.hf_checkpoint)).__name__
    for name, parameter in parameters:
        yield from convert_to_hf(options, model, f"module.module.{name}", parameter)
