"""Checked patches of torch, megatron-core, slime and Miles. Importing this package does not import torch."""

from megatron_rollout.patches.checked import PatchError, patch, patched, require

__all__ = ["PatchError", "patch", "patched", "require"]
