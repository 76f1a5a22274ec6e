"""Let the checkpoints that e1b3eb7, a5018e4 and 31bfec3 wrote in slime and Miles be unpickled.

Megatron pickles a run's options into each checkpoint, and those releases put two of our classes among them.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from types import ModuleType

_PICKLED_MODULES = ("hosts", "hosts.rank", "frameworks.train_actor", "cells.health")


def register_pickled_classes() -> None:
    """Make the paths in those pickles resolve, to a plain namespace."""
    for path in _PICKLED_MODULES:
        module = ModuleType(f"trainer_hooks.{path}")
        vars(module).update(CellPlace=Namespace, CellTimeouts=Namespace)
        sys.modules[module.__name__] = module
