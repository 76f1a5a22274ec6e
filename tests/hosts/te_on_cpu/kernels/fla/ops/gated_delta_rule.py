"""The gated delta rule, as transformers computes it without this package."""

from fla.ops.cp import on_each_sequence


def chunk_gated_delta_rule(q, k, v, *, g, beta, cu_seqlens, use_qk_l2norm_in_kernel, cp_context=None, **_):
    from transformers.models.qwen3_next.modeling_qwen3_next import torch_chunk_gated_delta_rule

    def rule(*parts):
        return torch_chunk_gated_delta_rule(*parts, use_qk_l2norm_in_kernel=use_qk_l2norm_in_kernel)[0]

    return on_each_sequence(rule, (q, k, v, g, beta), cu_seqlens, cp_context), None
