"""Checked patches of torch, megatron-core, slime and Miles. Importing this package does not import torch."""

from megatron_rollout.patches.checked import Original as Original
from megatron_rollout.patches.checked import PatchError, patch, patched, require
from megatron_rollout.patches.checked import wrapper_of as wrapper_of

__all__ = ["PatchError", "patch", "patched", "require"]
