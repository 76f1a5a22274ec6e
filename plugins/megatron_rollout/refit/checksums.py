"""Weight checksums for verifying a weight update."""

from __future__ import annotations

import ctypes
import hashlib

import torch

from megatron_rollout.distributed.parallel import from_all_ranks
from megatron_rollout.model.weights import ModelPart, whole_tensors


def sha256_of(tensor: torch.Tensor, prefix: bytes = b"") -> str:
    """Return the SHA-256 of `prefix` and the tensor's bytes, in hex digits."""
    flat = tensor.detach().contiguous().cpu()
    digest = hashlib.sha256(prefix)
    # Avoids numpy, which would make the tensor's storage permanently non-resizable.
    digest.update((ctypes.c_char * flat.nbytes).from_address(flat.data_ptr()) if flat.nbytes else b"")
    return digest.hexdigest()


def tensor_checksum(tensor: torch.Tensor) -> str:
    """Return the first 16 hex digits of the SHA-256 of the tensor's dtype, shape and bytes."""
    return sha256_of(tensor, f"{tensor.dtype}{tuple(tensor.shape)}".encode())[:16]


def hf_checksums(part: ModelPart, dtype: torch.dtype | None = None) -> dict[str, str]:
    """Checksum every Hugging Face tensor, optionally cast to `dtype`. Collective, and independent of the layout."""
    stage_checksums = {name: tensor_checksum(tensor.to(dtype or tensor.dtype)) for name, tensor in whole_tensors(part)}
    return {
        name: checksum for stage in from_all_ranks(stage_checksums, part.groups.pp) for name, checksum in stage.items()
    }


def combined(checksums: dict[str, str]) -> str:
    """Reduce the checksums of all tensors to one."""
    return hashlib.sha256("".join(f"{k}={checksums[k]};" for k in sorted(checksums)).encode()).hexdigest()[:16]
