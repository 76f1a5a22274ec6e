"""Import the modules that slime and Miles have under the same names."""

import importlib
import importlib.util
from typing import Any

from tests.chaos.testbed.no_gpu import FRAMEWORK


def framework_module(name: str) -> Any:
    """Import the module `name` of this environment's RL framework."""
    return importlib.import_module(f"{FRAMEWORK}.{name}")


def data_source_module() -> Any:
    """Import the module of `RolloutDataSource`, which slime v0.4.0 has moved."""
    is_moved = FRAMEWORK == "slime" and importlib.util.find_spec("slime.data")
    return framework_module("data.data_source" if is_moved else "rollout.data_source")
