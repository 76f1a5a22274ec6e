"""Import the modules that slime and Miles have under the same names."""

import importlib
from typing import Any

from tests.chaos.testbed.no_gpu import FRAMEWORK


def framework_module(name: str) -> Any:
    """Import the module `name` of this environment's RL framework."""
    return importlib.import_module(f"{FRAMEWORK}.{name}")
