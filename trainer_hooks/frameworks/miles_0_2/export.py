"""The conversion of Megatron's parameters to Hugging Face's tensors in Miles v0.2.1."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from miles.backends.megatron_utils.megatron_to_hf import convert_to_hf, pending_conversion_pieces
from miles.backends.training_utils.model_companion import ModelCompanionInstallationUtils
from miles.utils.hf_utils.config import load_hf_config

from trainer_hooks.frameworks.adapter import NamedTensors


def converted(options: Namespace, parameters: NamedTensors) -> NamedTensors:
    """Convert as a weight update does, but without quantization. A checkpoint has only Megatron's options."""
    run = Namespace(backend=options, hf_checkpoint=Path(options.hf_checkpoint))
    model = type(load_hf_config(options.hf_checkpoint)).__name__
    for name, parameter in parameters:
        if not ModelCompanionInstallationUtils.is_companion_parameter(name):
            yield from convert_to_hf(run, model, f"module.module.{name}", parameter)
    if incomplete := pending_conversion_pieces():
        raise ValueError(f"the checkpoint has only some parts of {incomplete}")
