"""Export a LoRA checkpoint as an adapter that PEFT loads."""

from __future__ import annotations

import json
import re
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from megatron_rollout.model.checkpoint import HFReader
from trainer_hooks.export.writing import checked, open_base
from trainer_hooks.frameworks.checkpoints.adapters import PEFT_PREFIX, read_manifest
from trainer_hooks.frameworks.checkpoints.same_model import config_settings
from trainer_hooks.runs.folders import ADAPTER_MARK

#: The folder of a checkpoint into which the framework writes the adapter.
FOLDER = "adapter"
_CONFIG, _WEIGHTS, _PICKLED_WEIGHTS = "adapter_config.json", "adapter_model.safetensors", "adapter_model.bin"
_FACTOR = re.compile(r"(.+)\.lora_([AB])\.weight")
_REMEDY = "Let the trainer merge it instead: add `--num-rollout 0 --save-hf DIR` to the run's command"


def export_adapter(checkpoint: Path, base_model: str | None, directory: Path) -> str:
    """Write the adapter in the folder `iter_N` into `directory`, and return a summary."""
    folder = checkpoint / FOLDER
    if not (folder / _CONFIG).exists():
        raise ValueError(f"{folder} has no {_CONFIG}, so only the trainer can read this adapter. {_REMEDY}")
    config = json.loads((folder / _CONFIG).read_text())
    if (folder / _WEIGHTS).exists():
        stored = load_file(folder / _WEIGHTS)
    else:
        stored = torch.load(folder / _PICKLED_WEIGHTS, map_location="cpu", weights_only=True)
    settings = read_manifest(checkpoint).get("model", {}) if (checkpoint / ADAPTER_MARK).exists() else {}
    base = open_base(base_model, config_settings(settings))
    factors = {name.removeprefix(PEFT_PREFIX): tensor for name, tensor in checked(stored.items())}
    # With the full names, PEFT puts no adapter on a module of the same short name that was not trained.
    config["target_modules"] = sorted({_module_of(name, tensor, config["r"], base) for name, tensor in factors.items()})
    config["base_model_name_or_path"] = str(base.directory.absolute())
    tensors = {PEFT_PREFIX + name: tensor.contiguous().clone() for name, tensor in factors.items()}
    save_file(tensors, directory / _WEIGHTS, metadata={"format": "pt"})
    (directory / _CONFIG).write_text(json.dumps(config, indent=2))
    return f"a PEFT adapter for {len(config['target_modules'])} modules of {base.directory}"


def _module_of(name: str, tensor: torch.Tensor, rank: int, base: HFReader) -> str:
    """Return the linear layer that a tensor adapts. Raise ValueError for another tensor, which PEFT would ignore."""
    # transformers fuses a layer's experts when it loads them, so they are no modules.
    if (factor := _FACTOR.fullmatch(name)) and ".experts." not in name and f"{factor[1]}.weight" in base:
        outputs, *inputs = base.shape(f"{factor[1]}.weight")
        if tensor.shape == ((rank, *inputs) if factor[2] == "A" else (outputs, rank)):
            return factor[1]
    raise ValueError(
        f"the adapter's {name} of the shape {list(tensor.shape)} fits no linear layer of {base.directory}. {_REMEDY}"
    )
