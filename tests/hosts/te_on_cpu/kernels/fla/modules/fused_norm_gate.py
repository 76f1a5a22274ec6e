"""The gated norm as a function."""

import torch.nn.functional as F


def rms_norm_gated(x, gate, weight, bias, activation, eps):
    assert bias is None and activation in ("silu", "swish")
    return (F.rms_norm(x.float(), x.shape[-1:], weight.float(), eps) * F.silu(gate.float())).to(x.dtype)
