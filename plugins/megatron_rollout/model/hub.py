"""Resolve a model's name on the Hugging Face Hub to a local checkpoint. This module needs no torch."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

from megatron_rollout.model.families import supported_type

_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")
_IN_CACHE = re.compile(r"/models--([^/]+?)--([^/]+)/snapshots/[^/]+$")
#: Moonlight and Kimi ship their tokenizers as code, which runs only with --trust-remote-code.
_FILES = ["*.json", "*.safetensors", "*.txt", "*.model", "*.jinja", "*.py"]


def is_hub_name(checkpoint: str) -> bool:
    """Return whether `checkpoint` is a Hugging Face Hub name: it has the form OWNER/MODEL, and is no local path."""
    return bool(_NAME.fullmatch(checkpoint)) and not os.path.exists(checkpoint)


def local_checkpoint(checkpoint: str) -> str:
    """Return a checkpoint's local directory. A Hub name is downloaded unless it is cached.

    Raises:
        OSError: It has the form of a Hub name, but is neither a directory nor available there.
        ValueError: The engine does not serve the Hub model's family. Only its config has then been downloaded.
    """
    if not is_hub_name(checkpoint):
        return checkpoint
    config = Path(_download(checkpoint, ["config.json"]), "config.json")
    if config.is_file():  # Whoever reads the checkpoint says what is missing.
        try:
            supported_type(dict(json.loads(config.read_text())).get("model_type"))
        except (ValueError, TypeError) as error:
            raise ValueError(f"{checkpoint}: config.json: {error}") from error
    return _download(checkpoint, _FILES)


def _download(checkpoint: str, files: list[str]) -> str:
    from huggingface_hub import snapshot_download

    try:
        return str(snapshot_download(checkpoint, allow_patterns=files, ignore_patterns="*/*"))
    except Exception as error:  # The Hub's client raises the errors of several libraries.
        reason = str(error).strip().partition("\n")[0]
        raise OSError(
            f"{checkpoint}: no such directory, and downloading it from the Hugging Face Hub failed: "
            f"{type(error).__name__}: {reason}"
        ) from error


def model_name(checkpoint: str) -> str:
    """Return the Hub name of a checkpoint in the Hub's cache, or else the name of its directory."""
    path = os.path.normpath(checkpoint)
    cached = _IN_CACHE.search(path)
    return "/".join(cached.groups()) if cached else os.path.basename(path)
