"""Place the ranks of multi-GPU tests: each on its own GPU, all on the only GPU, or on the CPU for a rehearsal."""

import torch
from dist_utils import RankPool

GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0


def devices(ranks):
    return [f"cuda:{rank % GPUS}" if GPUS else "cpu" for rank in range(ranks)]


def rank_pool(ranks, *, last_gpus=False, backend=None):
    """Start a world of `ranks` processes on the first GPUs, or on the last ones."""
    first = GPUS - ranks if last_gpus else 0
    env = {"CUDA_VISIBLE_DEVICES": ",".join(str(first + rank) for rank in range(ranks))} if GPUS > 1 else {}
    return RankPool(ranks, timeout=300, backend=(backend or "cpu:gloo,cuda:nccl") if GPUS else "gloo", env=env)
