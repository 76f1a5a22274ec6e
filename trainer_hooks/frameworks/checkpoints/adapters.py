"""The checkpoint of a LoRA run with an event log.

iter_0000009/adapter/              The framework's own files
iter_0000009/trainer_state.json    The `Manifest`, which is written last

Up to release 0.8.0, the optimizer could instead be in `trainer_state/`, which `migrations/adapter_state.py` reads.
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
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import ADAPTER_MARK

#: PEFT ignores an adapter's tensors unless their names begin with this.
PEFT_PREFIX = "base_model.model."
#: The options that determine an adapter's matrices, and those that divide them over the ranks.
SHAPE = ("--lora-rank", "--lora-alpha", "--lora-type")
MODEL_PARALLELISM = tuple(
    f"--{kind}-parallel-size" for kind in ("tensor-model", "pipeline-model", "expert-model", "expert-tensor")
)
#: A file that Miles writes with each adapter: the first rank's part of it, or in newer releases its training state.
_OWN_FILES = ("adapter/adapter_megatron_rank0.pt", "adapter/training_state.json")


class Manifest(TypedDict):
    """Describes a complete checkpoint.

    Attributes:
        identity: The identity of the driver that has saved it, as in `identity.py`.
        layout: The result of `layout_of`.
        digests: The digest of each rank's file in `trainer_state/`, if the checkpoint has that folder.
        files: The digests of the framework's files with the optimizer's state. Releases up to 0.8.0 lack them.
        base: The checksum of each part of the frozen weights. Releases up to 0.8.0 lack them.
        adapter: The digest of one of Miles' files, which changes if Miles alone overwrites the checkpoint.
        model: The base model's settings, as in `same_model.py`. Releases up to 0.6.0 lack them.
        options: The options that a resume compares with its own. Releases up to 0.7.0 lack them.
        optimizer: The part of them that 0.7.0 has recorded.
    """

    format: int
    identity: str
    layout: dict[str, object]
    digests: list[str]
    files: NotRequired[dict[str, str]]
    base: NotRequired[dict[str, int]]
    adapter: str
    model: NotRequired[dict[str, Any]]
    options: NotRequired[dict[str, Any]]
    optimizer: NotRequired[dict[str, Any]]


def layout_of(args: Namespace) -> dict[str, object]:
    """Return the options that a resume may have to keep, by their flags."""
    flags = (*MODEL_PARALLELISM, *SHAPE)
    return {flag: view(args)[flag.removeprefix("--").replace("-", "_")] for flag in flags}


def digests_of(manifest: Manifest) -> dict[str, str]:
    """Return the digest of each file that holds the adapter's training state, by its path within the checkpoint."""
    states = {str(state_file(Path(), rank)): digest for rank, digest in enumerate(manifest["digests"])}
    return states | manifest.get("files", {})


def state_file(checkpoint: Path, rank: int) -> Path:
    """Return the file with one rank's optimizer state and master weights."""
    return checkpoint / "trainer_state" / f"rank{rank}.pt"


def write_manifest(checkpoint: Path, args: Namespace, digests: Sequence[str], **checksums: object) -> None:
    """Complete a checkpoint whose other files are all written. `checksums` are the entries `files` and `base`."""
    manifest = Manifest(
        format=ADAPTER_STATE_FORMAT,
        identity=Settings(args).checkpoint_identity,
        layout=layout_of(args),
        digests=list(digests),
        adapter=_adapter_digest(checkpoint),
        model=Settings(args).model or {},
        options=dict(Settings(args).parsed_options.get("actor", {})),
    )
    write_atomically(checkpoint / ADAPTER_MARK, json.dumps({**manifest, **checksums}, indent=1))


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
