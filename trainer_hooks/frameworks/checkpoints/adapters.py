"""The checkpoint of a LoRA run in Miles' trainer cells.

iter_0000009/adapter/              Miles' own files, which lack Adam's moments and the master weights
iter_0000009/trainer_state/        for each rank of a cell, the state that a heal would copy
iter_0000009/trainer_state.json    the `Manifest`, which is written last

Where Miles' own files hold the optimizer too, there is no `trainer_state/`, and the manifest has no digests.
"""

from __future__ import annotations

import hashlib
import json
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from megatron_rollout.runtime.directories import write_atomically
from trainer_hooks.events.formats import ADAPTER_STATE_FORMAT, check_format
from trainer_hooks.frameworks.checkpoints.directories import ADAPTER_MARK
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.settings import Settings

#: PEFT ignores an adapter's tensors unless their names begin with this.
PEFT_PREFIX = "base_model.model."
#: A file that Miles writes with each adapter: the first rank's part of it, or in newer releases its training state.
_OWN_FILES = ("adapter/adapter_megatron_rank0.pt", "adapter/training_state.json")


class Manifest(TypedDict):
    """Describes a complete checkpoint.

    Attributes:
        identity: The identity of the driver that has saved it, as in `identity.py`.
        layout: The result of `layout_of`.
        digests: The digest of each rank's state file.
        adapter: The digest of one of Miles' files, which changes if Miles alone overwrites the checkpoint.
        model: The base model's settings, as in `same_model.py`. Releases up to 0.6.0 lack them.
        options: The options that a resume compares with its own. Releases up to 0.7.0 lack them.
        optimizer: The part of them that 0.7.0 has recorded.
    """

    format: int
    identity: str
    layout: dict[str, object]
    digests: list[str]
    adapter: str
    model: NotRequired[dict[str, Any]]
    options: NotRequired[dict[str, Any]]
    optimizer: NotRequired[dict[str, Any]]


def layout_of(args: Namespace, cell_size: int) -> dict[str, object]:
    """Return the options that must be unchanged for a run to load its ranks' files. The number of cells may change."""
    options = view(args)
    return {
        "GPUs per trainer cell": cell_size,
        "--tensor-model-parallel-size": options.tensor_model_parallel_size,
        "--pipeline-model-parallel-size": options.pipeline_model_parallel_size,
        "--expert-model-parallel-size": options.expert_model_parallel_size,
        "--expert-tensor-parallel-size": options.expert_tensor_parallel_size,
        "--optimizer": options.optimizer,
        "--lora-rank": options.lora_rank,
        "--lora-alpha": options.lora_alpha,
        "--lora-type": options.lora_type,
        "--target-modules": sorted(options.target_modules or ()),
    }


def state_file(checkpoint: Path, rank: int) -> Path:
    """Return the file with one rank's optimizer state and master weights."""
    return checkpoint / "trainer_state" / f"rank{rank}.pt"


def write_for_peft(checkpoint: Path) -> None:
    """Copy Miles' file for PEFT into the one that PEFT prefers, under names that it does not ignore."""
    import torch
    from safetensors.torch import save

    if (file := checkpoint / "adapter/adapter_model.bin").exists():  # Miles only warns if its bridge fails.
        tensors = torch.load(file, weights_only=True)
        named = {PEFT_PREFIX + name.removeprefix(PEFT_PREFIX): tensors[name].contiguous().clone() for name in tensors}
        file.with_suffix(".safetensors").write_bytes(save(named, {"format": "pt"}))


def write_manifest(checkpoint: Path, args: Namespace, digests: Sequence[str]) -> None:
    """Complete a checkpoint whose other files are all written. `digests` has one entry per rank."""
    manifest = Manifest(
        format=ADAPTER_STATE_FORMAT,
        identity=Settings(args).checkpoint_identity,
        layout=layout_of(args, len(digests)),
        digests=list(digests),
        adapter=_adapter_digest(checkpoint),
        model=Settings(args).model or {},
        options=dict(Settings(args).parsed_options.get("actor", {})),
    )
    write_atomically(checkpoint / ADAPTER_MARK, json.dumps(manifest, indent=1))


def read_manifest(checkpoint: Path) -> Manifest:
    """Return a checkpoint's manifest. Raises OSError, or ValueError if the file is damaged or comes from a newer release."""
    path = checkpoint / ADAPTER_MARK
    manifest: Manifest = json.loads(path.read_text())
    check_format(manifest.get("format"), ADAPTER_STATE_FORMAT, path)
    return manifest


def identity_of(checkpoint: Path) -> str:
    """Return the identity of the driver that has written a checkpoint, or "" if Miles alone has overwritten it since."""
    manifest = read_manifest(checkpoint)
    return manifest["identity"] if manifest["adapter"] == _adapter_digest(checkpoint) else ""


def _adapter_digest(checkpoint: Path) -> str:
    name = next((name for name in _OWN_FILES if (checkpoint / name).exists()), _OWN_FILES[0])
    with open(checkpoint / name, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
