"""Estimate what trainer cells cost in GPU and CPU memory.

The distributed optimizer shards its state only within a cell. With N cells on the same GPUs, each rank therefore holds N
times as much optimizer state as it would without cells.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from trainer_hooks.cells.ranks.state import named_tensors, optimizer_parts, parameters_of, raw_tensor, torch_optimizers

logger = logging.getLogger(__name__)

#: The fraction of memory that training state may fill. The rest is left for activations and for other processes.
_GPU_LIMIT, _CPU_LIMIT = 0.8, 0.9
#: Where each version of cgroups is mounted, and its file with a group's memory limit.
_CGROUP_LIMITS = {"sys/fs/cgroup": "memory.max", "sys/fs/cgroup/memory": "memory.limit_in_bytes"}


@dataclass
class Usage:
    """The bytes that training state needs in GPU or CPU memory.

    `sharded` is the part that grows in proportion to the number of cells, and `fixed` is the part that does not.
    """

    capacity: int
    fixed: int = 0
    sharded: int = 0

    def total(self, scale: float = 1.0) -> float:
        """Return the bytes needed with `scale` times as many cells."""
        return self.fixed + self.sharded * scale


@dataclass
class RankMemory:
    """The training state of one rank after its first optimizer step, without activations."""

    node: str
    gpu: Usage
    cpu: Usage


def measure_rank(
    models: Iterable[torch.nn.Module], optimizer: Any, *, backups: Any = (), offloads: bool = False
) -> RankMemory:
    """Add up weights, gradients and Adam's state. This reads only tensor metadata, so the model may be offloaded.

    Args:
        backups: Further copies of the weights, in nested containers.
        offloads: Whether the optimizer's GPU state is copied to CPU memory between rollouts.
    """
    from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer

    gpu = torch.cuda.get_device_properties(torch.cuda.current_device()) if torch.cuda.is_available() else None
    memory = RankMemory(socket.gethostname(), Usage(gpu.total_memory if gpu else 0), Usage(cpu_capacity()))
    parameters = [parameter for model in models for parameter in model.parameters()]
    weights = [tensor for _, tensor in named_tensors([raw_tensor(parameter) for parameter in parameters])]
    for _, tensor in named_tensors([weights, [getattr(p, "main_grad", None) for p in parameters], backups]):
        (memory.gpu if tensor.is_cuda else memory.cpu).fixed += tensor.nbytes
    in_model = {weight.untyped_storage().data_ptr() for weight in weights}
    for part in optimizer_parts(optimizer):
        for inner in torch_optimizers(part):
            for shard in parameters_of(inner):
                size = shard.numel() * _state_bytes(inner)
                if shard.untyped_storage().data_ptr() not in in_model:  # A master copy.
                    size += shard.nbytes
                if inner is not part.optimizer and not shard.is_cuda:  # The offloaded optimizer's copy of the gradient.
                    size += shard.nbytes
                of_gpu_shard = [memory.gpu, memory.cpu] if offloads else [memory.gpu]
                for usage in of_gpu_shard if shard.is_cuda else [memory.cpu]:
                    if isinstance(part, DistributedOptimizer):
                        usage.sharded += size
                    else:
                        usage.fixed += size
    return memory


def report_memory(role: str, cells: Mapping[int, Sequence[RankMemory]]) -> None:
    """Print the memory estimate for the fullest GPU and node. If it does not fit, warn and suggest fewer cells."""
    count, ranks = len(cells), [rank for cell in cells.values() for rank in cell]
    if count < 2:
        return
    by_node = defaultdict(list)
    for rank in ranks:
        by_node[rank.node].append(rank.cpu)
    nodes = [
        Usage(usages[0].capacity, sum(u.fixed for u in usages), sum(u.sharded for u in usages))
        for usages in by_node.values()
    ]
    kinds = [("of CPU memory per node", nodes, _CPU_LIMIT)]
    if gpus := [rank.gpu for rank in ranks if rank.gpu.capacity]:
        kinds.insert(0, ("per GPU", gpus, _GPU_LIMIT))

    def fits(number: int) -> bool:
        return all(u.total(number / count) <= limit * u.capacity for _, usages, limit in kinds for u in usages)

    def describe(number: int) -> str:
        scale = number / count
        fullest = [(label, max(usages, key=lambda u: u.total(scale) / u.capacity)) for label, usages, _ in kinds]
        return " and ".join(f"{_amount(u.total(scale))} of {u.capacity / 1e9:.0f} GB {label}" for label, u in fullest)

    print(
        f"Memory estimate for the {role}, without activations: {count} trainer cells need {describe(count)}. "
        f"One cell on the same ranks would need {describe(1)}.",
        file=sys.stderr,
        flush=True,
    )
    if fits(count):
        return
    # Merging whole cells keeps every parallel layout valid.
    fewer = next((number for number in range(count - 1, 0, -1) if count % number == 0 and fits(number)), None)
    remedy = (
        f"Use --num-trainer-cells {fewer}, which needs {describe(fewer)}" if fewer else "No cell count fits; add nodes"
    )
    logger.warning(
        "--num-trainer-cells %d may run out of memory: the %s's state exceeds %.0f%% of a GPU or %.0f%% of a node, and "
        "optimizer state is not sharded across cells. %s.",
        *(count, role, 100 * _GPU_LIMIT, 100 * _CPU_LIMIT, remedy),
    )


def _amount(size: float) -> str:
    return f"{size / 1e9:.1f}" if size >= 1e8 else f"{size / 1e6:.1f} MB"


def _state_bytes(inner: Any) -> int:
    """Return the bytes per parameter that Adam allocates in its first step. FusedAdam's dtypes are configurable."""
    size: int = sum(getattr(inner, name, torch.float32).itemsize for name in ("exp_avg_dtype", "exp_avg_sq_dtype"))
    if getattr(inner, "store_param_remainders", False):
        return size + 2
    if getattr(inner, "master_weights", False):
        size += getattr(inner, "master_weight_dtype", torch.float32).itemsize
    return size


def cpu_capacity(root: Path = Path("/")) -> int:
    """Return the bytes of host memory within the limits of this process's cgroup and of its ancestors, as in Slurm."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    memberships = (line.split(":", 2) for line in (root / "proc/self/cgroup").read_text().splitlines())
    groups = [Path(path.lstrip("/")) for _, controllers, path in memberships if controllers in ("", "memory")]
    for group in {Path(), *groups, *(parent for member in groups for parent in member.parents)}:
        for mount, name in _CGROUP_LIMITS.items():
            with contextlib.suppress(OSError, ValueError):  # This group has no limit.
                limits.append(int((root / mount / group / name).read_text()))
    return min(limits)
