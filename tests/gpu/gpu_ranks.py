"""Place the ranks of multi-GPU tests: each on its own GPU, all on the only GPU, or on the CPU for a rehearsal."""

import torch
from dist_utils import RankPool
from sizes import SIMULATED

GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0


def _first(ranks):
    """On the simulated node, no rank is on GPU 0 or on the GPU of its own number, which would hide mistakes."""
    return int(SIMULATED and ranks < GPUS)


def devices(ranks):
    return [f"cuda:{(_first(ranks) + rank) % GPUS}" if GPUS else "cpu" for rank in range(ranks)]


def rank_pool(ranks, *, last_gpus=False, backend=None, first=None):
    """Start a world of `ranks` processes on the first GPUs, the last ones, or those from `first` on. They see all GPUs."""
    if first is None:
        first = GPUS - ranks if last_gpus else _first(ranks)
    env = {"FIRST_GPU": str(first)} if GPUS > 1 else {}
    return RankPool(ranks, timeout=300, backend=(backend or "cpu:gloo,cuda:nccl") if GPUS else "gloo", env=env)
