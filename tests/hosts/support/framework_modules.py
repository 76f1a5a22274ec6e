"""Import the modules that slime and Miles have under the same names."""

import importlib
from typing import Any

from tests.chaos.testbed.no_gpu import FRAMEWORK


def framework_module(name: str) -> Any:
    """Import the module `name` of this environment's RL framework."""
    return importlib.import_module(f"{FRAMEWORK}.{name}")


def data_source_module() -> Any:
    """Import the module of `RolloutDataSource`."""
    return framework_module("data.data_source" if FRAMEWORK == "slime" else "rollout.data_source")
