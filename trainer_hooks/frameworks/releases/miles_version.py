"""Tell the generations of Miles apart by their source layout. Their version numbers are not reliable."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from megatron_rollout.config.flags import ConfigError


def _find(path: str) -> Path | None:
    spec = importlib.util.find_spec("miles")
    candidates = (Path(root, path) for root in (spec and spec.submodule_search_locations) or ())
    return next(filter(Path.exists, candidates), None)


def has_rollout_manager() -> bool:
    """Return whether a `RolloutManager` actor owns the engines, as in v0.1.0. From v0.1.1 on, a worker manager does."""
    return _find("ray/rollout/server_group.py") is not None


def refuse_unsupported() -> None:
    """Raise ConfigError for the two versions of Miles that are no releases and that have no adapter."""
    if _find("ray/rollout.py") and not _find("ray/rollout"):
        version = "the package miles-rl, or a checkout that is as old"
    elif _is_pull_request():
        version = "that of pull request 2542 (commit 688cf82b)"
    else:
        return
    remedy = "check out the tag v0.1.0 of https://github.com/radixark/miles and install that"
    raise ConfigError([f"this Miles is {version}, which the plugin does not support; {remedy}"])


def _is_pull_request() -> bool:
    """Return whether a worker manager repeats failed weight updates, which it does in no release."""
    file = _find("ray/placement_group.py")
    repeats_updates = file is not None and b"class _RetryableWeightUpdateError" in file.read_bytes()
    return repeats_updates and not has_rollout_manager() and not is_v0_2()


def has_command_backends() -> bool:
    """Return whether launch scripts submit their job through a backend class, and not with a shell command."""
    return _find("utils/external_utils/command_utils/base_backend.py") is not None


def is_v0_2() -> bool:
    """Return whether this is Miles 0.2.0 or later, which has a typed configuration."""
    return hasattr(importlib.import_module("miles.utils.arguments"), "AllConfig")
