"""The functions with which a5018e4's import hook changed modules after their import."""

from __future__ import annotations

from types import ModuleType


def _already_adapted(module: ModuleType) -> None:
    """Stand in for each `adapt` function. Today's modules have their adapters from their definition."""
