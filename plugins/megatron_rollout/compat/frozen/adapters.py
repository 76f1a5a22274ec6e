"""The functions with which a5018e4's import hook changed modules after their import."""

from __future__ import annotations

from types import ModuleType


def adapt(module: ModuleType) -> None:
    """Do nothing, because today's modules have their adapters from their definition."""
