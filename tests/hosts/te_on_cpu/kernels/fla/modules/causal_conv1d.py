"""The short convolution as a function."""

import torch.nn.functional as F

from fla.ops.cp import on_each_sequence


def causal_conv1d(x, weight, *, activation, cu_seqlens, cp_context, **_):
    assert activation == "silu"
    channels, size = weight.shape

    def convolve(tokens):
        out = F.conv1d(tokens.mT.float(), weight[:, None].float(), padding=size - 1, groups=channels)
        return F.silu(out[..., : tokens.shape[1]].mT).to(x.dtype)

    return on_each_sequence(convolve, [x], cu_seqlens, cp_context), None
