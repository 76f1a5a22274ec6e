"""The conversion of Megatron's parameters to Hugging Face's tensors in Miles v0.2.1, and the staging of its --save-hf."""

from __future__ import annotations

import logging
from argparse import Namespace
from pathlib import Path
from typing import Any

from miles.backends.megatron_utils.megatron_to_hf import convert_to_hf, pending_conversion_pieces
from miles.backends.training_utils.model_companion import ModelCompanionInstallationUtils
from miles.utils.hf_utils.config import load_hf_config

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.rank.exports import staged_export
from trainer_hooks.frameworks.seam.adapter import NamedTensors

logger = logging.getLogger(__name__)

#: This buffer of each linear-attention layer is no weight.
_LAYOUT_MARK = ".weight_layout_version"


def converted(options: Namespace, parameters: NamedTensors) -> NamedTensors:
    """Convert as a weight update does, but without quantization. A checkpoint has only Megatron's options."""
    run = Namespace(backend=options, hf_checkpoint=Path(options.hf_checkpoint))
    model = type(load_hf_config(options.hf_checkpoint)).__name__
    for name, parameter in parameters:
        if "ft_components" in options and "backend_name" not in options and ".linear_attn." in name:
            raise ValueError("Miles v0.1.0 has stored its linear attention in another order; use release 0.8.0 with it")
        if not (ModelCompanionInstallationUtils.is_companion_parameter(name) or name.endswith(_LAYOUT_MARK)):
            yield from convert_to_hf(run, model, f"module.module.{name}", parameter)
    if incomplete := pending_conversion_pieces():
        raise ValueError(f"the checkpoint has only some parts of {incomplete}")


def stage_exports(options: Namespace) -> None:
    """Run in each train actor. As in Miles alone, a failed export does not end a run that trains."""

    @MilesTargets.export_model.wrapper()
    def export_by_renaming(original: Original, args: Any, rollout_id: int, *given: object, **named: object) -> None:
        """Make --save-hf appear only when it is complete."""
        if named.get("path") is not None:  # This is a snapshot for an evaluation, which checks Miles' own marker.
            return original(args, rollout_id, *given, **named)
        folder = args.save_hf.format(rollout_id=rollout_id)
        try:
            with staged_export(folder, args.hf_checkpoint) as staging:
                original(args, rollout_id, *given, **named | {"path": staging, "raise_on_error": True})
        except Exception as error:
            if options.num_rollout == 0:
                raise
            logger.error("The export to %s has failed: %s", folder, error)
