"""Context parallelism, in which each rank has consecutive tokens of the pack. Here every rank computes all tokens."""

from types import SimpleNamespace

import torch
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region


def build_cp_context(cu_seqlens, group, conv1d_kernel_size):
    return SimpleNamespace(cu_seqlens=cu_seqlens, group=group)


def on_each_sequence(function, inputs, cu_seqlens, cp_context):
    """Apply `function` to each sequence of the `inputs` [1, tokens, ...], and return its results for this rank's tokens."""
    if cu_seqlens is None:  # transformers does not pack its batch.
        return function(*inputs)
    if cp_context:
        inputs = [gather_from_sequence_parallel_region(x[0].contiguous(), group=cp_context.group)[None] for x in inputs]
    sequences = zip(*(x.split(cu_seqlens.diff().tolist(), 1) for x in inputs), strict=True)
    out = torch.cat([function(*parts) for parts in sequences if parts[0].shape[1]], 1)
    return out.chunk(cp_context.group.size(), 1)[cp_context.group.rank()] if cp_context else out
