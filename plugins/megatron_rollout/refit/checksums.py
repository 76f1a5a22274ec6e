"""Weight checksums for verifying a refit."""

from __future__ import annotations

import ctypes
import hashlib

import torch
import torch.distributed as dist

from megatron_rollout.model.weights import ModelPart, whole_tensors


def tensor_checksum(tensor: torch.Tensor) -> str:
    """SHA-256 (first 16 hex digits) of dtype, shape and bytes."""
    flat = tensor.detach().contiguous().cpu()
    digest = hashlib.sha256(f"{flat.dtype}{tuple(flat.shape)}".encode())
    # not through numpy, which would fix the size of the tensor's storage for good
    digest.update((ctypes.c_char * flat.nbytes).from_address(flat.data_ptr()) if flat.nbytes else b"")
    return digest.hexdigest()[:16]


def hf_checksums(part: ModelPart, dtype: torch.dtype | None = None) -> dict[str, str]:
    """Checksum of every Hugging Face tensor of the model, on all ranks: equal for equal weights, whatever the layout.
    Collective over the cell's TP and PP ranks.

    dtype: of the tensors converted to it, to compare with a cell that has them so.
    """
    mine = {name: tensor_checksum(tensor.to(dtype or tensor.dtype)) for name, tensor in whole_tensors(part)}
    stages: list[dict[str, str]] = [{} for _ in range(part.groups.pp.size())]
    dist.all_gather_object(stages, mine, group=part.groups.pp)
    return {name: checksum for stage in stages for name, checksum in stage.items()}


def combined(checksums: dict[str, str]) -> str:
    """One checksum over all of them."""
    return hashlib.sha256("".join(f"{k}={checksums[k]};" for k in sorted(checksums)).encode()).hexdigest()[:16]
