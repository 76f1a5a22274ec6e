"""Fault-tolerant trainer cells, the slime and Miles integrations, and the built-in trainer."""

from megatron_rollout.compat import aliases as _aliases
from trainer_hooks.compat import moved as _moved

_aliases.install(_moved.MODULES, _moved.NAMES)
