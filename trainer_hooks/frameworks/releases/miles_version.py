"""Tell the generations of Miles apart by their source layout. Their version numbers are not reliable."""

from __future__ import annotations

import importlib.util
from pathlib import Path


def _has(path: str) -> bool:
    spec = importlib.util.find_spec("miles")
    return spec is not None and any(Path(root, path).exists() for root in spec.submodule_search_locations or ())


def is_package() -> bool:
    """Return whether this is the PyPI package miles-rl 0.0.2."""
    return _has("ray/rollout.py")


def has_rollout_manager() -> bool:
    """Return whether a `RolloutManager` actor owns the engines, as in v0.1.0 and miles-rl. Later, a worker manager does."""
    return is_package() or _has("ray/rollout/server_group.py")


def is_v0_1_1() -> bool:
    """Return whether this is like v0.1.1 and v0.1.2, whose worker manager does not repeat a failed weight update."""
    if has_rollout_manager() or is_v0_2():
        return False
    return not hasattr(importlib.import_module("miles.ray.placement_group"), "_RetryableWeightUpdateError")


def has_command_backends() -> bool:
    """Return whether launch scripts submit their job through a backend class, and not with a shell command."""
    return _has("utils/external_utils/command_utils/base_backend.py")


def is_v0_2() -> bool:
    """Return whether this is Miles 0.2.0 or later, which has a typed configuration."""
    return hasattr(importlib.import_module("miles.utils.arguments"), "AllConfig")
