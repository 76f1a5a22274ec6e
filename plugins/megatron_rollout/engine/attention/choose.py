"""The table that gives each layer its implementation of attention."""

from __future__ import annotations

import pkgutil

from megatron_rollout.engine.attention.base import Attention
from megatron_rollout.model.architecture import Architecture

#: For each type of layer, its class under each backend, as "module:Class" in this package. A backend without an entry
#: takes that of "triton". The classes are named, because importing Triton's kernels is slow, and a CPU needs none.
IMPLEMENTATIONS = {
    "dense": {
        "torch": "dense:DenseAttention",
        "triton": "fused:FusedAttention",
        "flash+decode": "flash:FlashAttention",
    },
    "mla": {
        "torch": "mla:AbsorbedMLA",
        "triton": "fused:FusedMLA",
    },
    "sparse_mla": {
        "torch": "sparse:SparseMLA",
        "triton": "sparse_fused:FusedSparseMLA",
        "flashmla": "sparse_fused:FlashSparseMLA",
    },
    "gated_delta": {
        "torch": "recurrent:RecurrentAttention",
        "triton": "gated_delta:FusedGatedDeltaAttention",
    },
    "mamba2": {
        "torch": "recurrent:RecurrentAttention",
        "triton": "mamba2:FusedMamba2",
    },
}


def layer_type(architecture: Architecture, number: int) -> str:
    """Return the key in `IMPLEMENTATIONS` of the layer with this index."""
    if architecture.recurrent and architecture.is_recurrent(number):
        return architecture.recurrent.implementation
    if architecture.indexer:
        return "sparse_mla"
    return "mla" if architecture.latent else "dense"


def choose_attention(architecture: Architecture, number: int, backend: str) -> type[Attention]:
    """Return the attention class for layer `number`. Raises ValueError if the backend has no kernels for its type."""
    kind = layer_type(architecture, number)
    path = IMPLEMENTATIONS[kind].get(backend) or IMPLEMENTATIONS[kind].get("triton")
    if path is None:
        raise ValueError(f"attention backend {backend!r} has no kernels for {kind} attention; use 'torch'")
    return pkgutil.resolve_name(f"{__package__}.{path}")
