"""Tell the generations of slime apart by their source layout."""

from __future__ import annotations

import importlib.util


def is_v0_4() -> bool:
    """Return whether this is slime 0.4.0 or later, in which a separate actor owns the rollout servers."""
    return importlib.util.find_spec("slime.ray.serving") is not None
