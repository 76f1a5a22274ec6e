"""What the server that forks test processes has imported: everything heavy that they use, as a cell on the CPU imports it.

With megatron-core's functions as they are, every test process would start torch's compiler, and that one g++.
"""
# ruff: noqa: E402, F401

import gc

from megatron_rollout.patches.cpu_runtime import import_uncompiled

import_uncompiled()

import megatron_rollout.rank.rollout_rank
import trainer_hooks.cells.group
import trainer_hooks.training.rank

gc.freeze()  # who is forked need not look through all of this for what to collect
