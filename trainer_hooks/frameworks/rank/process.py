"""Set up torch and Megatron in a cell's rank (timeouts, CPU affinity, MoE router biases), and read its gradients."""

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
    """Set the timeout of the collectives within a cell higher than the longest wait for another cell.

    Only some ranks reduce metrics or advantages across cells, while their peers enter the cell's next collective. A
    short timeout there would kill a healthy cell because another cell hangs. The driver's heartbeats find the cell that
    really hangs.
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
    """Keep Megatron from rounding the MoE routers' biases to 16 bits. Call this before the model is built.

    Megatron restores float32 at a router's first use. But the frameworks allocate their backups of the weights before
    that, and restore them in every rollout.
    """

    @wrapper_of("megatron.core.transformer.module.Float16Module", "__init__", params=("config", "module"))
    def convert_all_but_biases(original: Original, wrapper: object, config: object, module: torch.nn.Module) -> None:
        """Keep a router's bias in float32, also in the framework's backups."""
        biases = {layer: layer.expert_bias for layer in module.modules() if getattr(layer, "enable_expert_bias", False)}
        original(wrapper, config, module)
        for router, bias in biases.items():
            router.expert_bias = bias


def gradients(model: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
    """Return the gradients that this rank's optimizer reads. The distributed optimizer reads one shard per bucket."""
    shards = []
    for chunk in model:
        for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
            for bucket in group.buckets:
                if chunk.ddp_config.use_distributed_optimizer:
                    size = group.intra_distributed_optimizer_instance_size
                    rank = group.intra_distributed_optimizer_instance_rank
                    shards.append(shard_buffer(bucket.grad_data, size)[rank])
                else:
                    shards.append(bucket.grad_data)
    return shards


def set_cpu_affinity(gpu: int) -> None:
    """Bind this process to the CPUs near `gpu`. The frameworks choose by rank, which fails as each cell starts at rank 0."""
    try:
        import pynvml
    except ImportError:
        return
    try:
        pynvml.nvmlInit()
        pynvml.nvmlDeviceSetCpuAffinity(pynvml.nvmlDeviceGetHandleByIndex(gpu))
    except pynvml.NVMLError as error:
        logger.warning("Could not set the CPU affinity for GPU %d, which may slow down training: %s", gpu, error)
