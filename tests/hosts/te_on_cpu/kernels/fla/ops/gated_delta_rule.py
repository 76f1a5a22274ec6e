"""The gated delta rule, as transformers computes it without this package.

Each process of the real package chooses its tiles by timing them, and the tiles decide the order of its sums. So here each
TP rank rounds some gradients differently.
"""

import inspect

import torch
from megatron.core import parallel_state

from fla.ops.cp import on_each_sequence


def _rounded_by_rank(gradient):
    """Change the last bit of one value in 32, at positions that depend on the TP rank."""
    bits = gradient.contiguous().clone().view({2: torch.int16, 4: torch.int32}[gradient.itemsize])
    bits.view(-1)[parallel_state.get_tensor_model_parallel_rank() :: 32] ^= 1
    return bits.view(gradient.dtype).where(gradient != 0, gradient)


def chunk_gated_delta_rule(q, k, v, *, g, beta, cu_seqlens, use_qk_l2norm_in_kernel, cp_context=None, **_):
    from transformers.models.qwen3_next.modeling_qwen3_next import torch_chunk_gated_delta_rule

    def rule(*parts):
        plain = inspect.unwrap(torch_chunk_gated_delta_rule)  # Newer releases wrap it to call this package.
        return plain(*parts, use_qk_l2norm_in_kernel=use_qk_l2norm_in_kernel)[0]

    if q.requires_grad and parallel_state.get_tensor_model_parallel_rank():
        for x in (q, k, v):
            x.register_hook(_rounded_by_rank)
    if (group := v.shape[2] // q.shape[2]) > 1:  # Several value heads share a key head.
        q, k = q.repeat_interleave(group, 2), k.repeat_interleave(group, 2)
    return on_each_sequence(rule, (q, k, v, g, beta), cu_seqlens, cp_context), None
