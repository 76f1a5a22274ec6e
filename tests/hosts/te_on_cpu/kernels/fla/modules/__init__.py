"""The short convolution and the gated norm, with the package's names of classes and parameters."""

import torch

from fla.modules.causal_conv1d import causal_conv1d
from fla.modules.fused_norm_gate import rms_norm_gated


class ShortConvolution(torch.nn.Conv1d):
    def __init__(self, hidden_size, kernel_size, bias):
        super().__init__(hidden_size, hidden_size, kernel_size, groups=hidden_size, bias=bias, padding=kernel_size - 1)

    def forward(self, x, cu_seqlens, cp_context=None):
        return causal_conv1d(x, self.weight[:, 0], activation="silu", cu_seqlens=cu_seqlens, cp_context=cp_context)


class FusedRMSNormGated(torch.nn.Module):
    bias = None

    def __init__(self, hidden_size, eps, activation, device, dtype):
        super().__init__()
        self.eps, self.activation, self.weight = eps, activation, torch.nn.Parameter(torch.ones(hidden_size))

    def forward(self, x, gate):
        return rms_norm_gated(x, gate, self.weight, self.bias, self.activation, self.eps)
