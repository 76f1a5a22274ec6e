"""The function that the chaos testbed's `no_gpu.py` had up to 5eb94af, and that only tests used."""

from __future__ import annotations

import importlib
from typing import Any

from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK


def framework_module(name: str) -> Any:
    """Import the module `name` of this environment's RL framework."""
    return importlib.import_module(f"{FRAMEWORK}.{name}")
