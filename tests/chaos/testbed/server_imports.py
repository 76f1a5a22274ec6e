"""Importing this module imports what the rank of a rollout server needs. It is for the fork server in `forks.py`."""

from megatron_rollout.runtime import device
from megatron_rollout.serve.rank_process import RANK_MODULES

device.preload(*RANK_MODULES)
