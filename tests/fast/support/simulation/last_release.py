"""Give the modules of the last release their present names, so that `compare_recovery.py` can run it in this simulation."""

import importlib
import sys
from importlib.util import find_spec
from types import ModuleType

#: The present names, parents first, and those in the last release. A package that it lacks has None.
_MOVED = {
    "megatron_rollout.config.flags": "megatron_rollout.config",
    "megatron_rollout.runtime": None,
    "megatron_rollout.runtime.ray_utils": "megatron_rollout.ray_utils",
    "megatron_rollout.runtime.threads": "megatron_rollout.threads",
    "trainer_hooks.events": None,
    "trainer_hooks.events.ledger": "trainer_hooks.ledger",
    "trainer_hooks.events.log": "trainer_hooks.log",
    "trainer_hooks.events.run_health": "trainer_hooks.run_health",
}
IS_LAST_RELEASE = find_spec("trainer_hooks.log") is not None

for name, earlier in _MOVED.items() if IS_LAST_RELEASE else ():
    sys.modules[name] = importlib.import_module(earlier) if earlier else ModuleType(name)
    parent, _, child = name.rpartition(".")
    setattr(importlib.import_module(parent), child, sys.modules[name])
