"""Recurrent layers with random weights, for the tests of their kernels."""

from types import SimpleNamespace

import torch
from sizes import sized

from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config

#: Those of Qwen3.5-4B and Nemotron 3 Nano, and sizes that fill no tile.
LAYERS = {
    "delta": GatedDeltaNetConfig(frozenset({0}), sized(16, 2), sized(32, 4), 128, 128, 4),
    "delta-odd": GatedDeltaNetConfig(frozenset({0}), 3, 6, 12, 20, 3),
    "mamba": Mamba2Config(frozenset({0}), sized(64, 4), 64, sized(8, 2), 128, 4, True),
    "mamba-odd": Mamba2Config(frozenset({0}), 6, 12, 2, 10, 4, True),
}


def random_weights(sizes, dtype):
    """Return a layer whose states fade slowly, so that a lost update shows for many tokens."""
    heads, value, _ = sizes.state_shape(1)
    weights = dict(
        conv=(torch.randn(sizes.channels, 1, sizes.window) / 2).to(dtype),
        conv_bias=torch.randn(sizes.channels).to(dtype),
        norm=(1 + torch.rand(heads * value)).to(dtype),
        A_log=torch.linspace(-4, 0, heads),
        dt_bias=torch.randn(heads),
        D=torch.randn(heads),
    )
    on_gpu = {name: tensor.cuda() for name, tensor in weights.items()}
    return SimpleNamespace(delta=sizes, mamba=sizes, **on_gpu)
