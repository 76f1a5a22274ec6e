"""Heavy modules that the fork server imports once for all test processes, without `torch.compile`."""
# ruff: noqa: E402, F401

import gc

from megatron_rollout.patches.cpu_runtime import import_uncompiled

import_uncompiled()

import pytest  # Every process imports the main module of its parent, and most import a test module.
import torch._dynamo  # torch's optimizers import it on first use.
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, AutoTokenizer, PreTrainedModel

import megatron_rollout.rank.rollout_rank
import trainer_hooks.cells.ranks.collectives
import trainer_hooks.trainer.step.training_rank

gc.freeze()  # Forked processes then skip these objects during garbage collection.
