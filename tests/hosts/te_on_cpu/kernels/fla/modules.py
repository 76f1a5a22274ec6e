"""The short convolution and the gated norm, with the package's names of classes and parameters."""

import torch
import torch.nn.functional as F

from fla.ops.cp import on_each_sequence


class ShortConvolution(torch.nn.Conv1d):
    def __init__(self, hidden_size, kernel_size, bias):
        super().__init__(hidden_size, hidden_size, kernel_size, groups=hidden_size, bias=bias, padding=kernel_size - 1)

    def forward(self, x, cu_seqlens, cp_context=None):
        def convolve(tokens):
            out = F.conv1d(tokens.mT.float(), self.weight.float(), padding=self.padding, groups=self.groups)
            return F.silu(out[..., : tokens.shape[1]].mT).to(x.dtype)

        return on_each_sequence(convolve, [x], cu_seqlens, cp_context), None


class FusedRMSNormGated(torch.nn.Module):
    def __init__(self, hidden_size, eps, activation, device, dtype):
        super().__init__()
        assert activation == "silu"
        self.eps, self.weight = eps, torch.nn.Parameter(torch.ones(hidden_size))

    def forward(self, x, gate):
        return (F.rms_norm(x.float(), x.shape[-1:], self.weight.float(), self.eps) * F.silu(gate.float())).to(x.dtype)
