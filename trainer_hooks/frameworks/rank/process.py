"""What a framework's rank needs from torch and Megatron to work in a cell: timeouts, CPUs, biases and its gradients."""

from __future__ import annotations

import functools
import logging
import math
from argparse import Namespace
from collections.abc import Sequence
from datetime import timedelta

import torch
from megatron.core.distributed.param_and_grad_buffer import shard_buffer

from megatron_rollout.patches import Original, patch, wrapper_of
from trainer_hooks.cells.supervision.health import CellTimeouts

logger = logging.getLogger(__name__)


def outwait_other_cells(args: Namespace, timeouts: CellTimeouts) -> None:
    """Let the cell's own collectives wait longer than any of its ranks waits for another cell.

    Only some ranks reduce metrics or advantages across cells, while their peers enter the cell's next collective. Its
    timeout would end a healthy cell because another one hangs. The driver's watchdog finds the cell that does.
    """
    minutes = math.ceil((timeouts.attempt_s + timeouts.progress_s) / 60)
    args.distributed_timeout_minutes = minutes
    patch(
        "torch.distributed.distributed_c10d",
        "_get_default_timeout",
        lambda backend: timedelta(minutes=minutes),
        reason="A cell's collectives must not time out while one of its ranks waits for another cell.",
    )


@functools.cache
def keep_router_biases_in_float32() -> None:
    """Stop Megatron from rounding the MoE routers' biases until their first use. Call this before the model is built.

    The frameworks allocate their backups of the weights before that use, and restore them in every rollout.
    """

    @wrapper_of("megatron.core.transformer.module.Float16Module", "__init__", params=("config", "module"))
    def convert_all_but_biases(original: Original, wrapper: object, config: object, module: torch.nn.Module) -> None:
        """Keep a router's bias in float32, also in the framework's backups."""
        biases = {one: one.expert_bias for one in module.modules() if getattr(one, "enable_expert_bias", False)}
        original(wrapper, config, module)
        for router, bias in biases.items():
            router.expert_bias = bias


def gradients(model: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
    """Return the gradients that this rank's optimizer reads. The distributed optimizer reads one shard per bucket."""
    found = []
    for chunk in model:
        for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
            for bucket in group.buckets:
                if chunk.ddp_config.use_distributed_optimizer:
                    size = group.intra_distributed_optimizer_instance_size
                    rank = group.intra_distributed_optimizer_instance_rank
                    found.append(shard_buffer(bucket.grad_data, size)[rank])
                else:
                    found.append(bucket.grad_data)
    return found


def set_cpu_affinity(gpu: int) -> None:
    """Bind to the CPUs near this GPU. The frameworks choose them by rank, but ranks start at 0 in every cell."""
    try:
        import pynvml
    except ImportError:
        return
    try:
        pynvml.nvmlInit()
        pynvml.nvmlDeviceSetCpuAffinity(pynvml.nvmlDeviceGetHandleByIndex(gpu))
    except pynvml.NVMLError as error:
        logger.warning("Could not set the CPU affinity for GPU %d, which may slow down training: %s", gpu, error)
