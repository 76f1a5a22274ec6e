"""Megatron as the rollout engine of an RL trainer."""

from megatron_rollout.compat import aliases as _aliases
from megatron_rollout.compat import moved as _moved

_aliases.install(_moved.MODULES, _moved.NAMES)
