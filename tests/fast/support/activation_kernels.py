"""Checks of the kernels' activations, expert biases and soft cap, for a real or a simulated GPU."""

import torch

from megatron_rollout.model.families import SILU, Activation
from megatron_rollout.model.layers.elementwise import gated

ACTIVATIONS = (SILU, Activation("gelu"), Activation("clamped", 1.702, 1.5), Activation("relu2"))


def assert_near(found, expected):
    tolerance = 1e-5 if found.dtype == torch.float32 else 0.02
    assert (found.float() - expected).norm() <= tolerance * expected.norm()


def check_experts(device, dtype, activation, tokens, hidden, size, *, biased, adapted):
    """This rank has experts 4 to 7 of 8."""
    from megatron_rollout.kernels.moe import experts

    def random(*shape, std=1.0):
        return (torch.randn(shape, device=device) * std).to(dtype)

    torch.manual_seed(0)
    x, (scores, chosen) = random(tokens, hidden), torch.rand(tokens, 8, device=device).topk(3)
    shapes = (activation.inputs * size, hidden), (hidden, size)
    weights = [random(4, rows, columns, std=2 * columns**-0.5) for rows, columns in shapes]
    biases = [random(4, rows) if biased else None for rows, _ in shapes]
    loras = [(random(4, 16, n, std=n**-0.5), random(4, m, 16, std=0.2)) if adapted else None for m, n in shapes]

    def linear(which, expert, x):
        weight, bias, lora = weights[which][expert].float(), biases[which], loras[which]
        weight = weight + lora[1][expert].float() @ lora[0][expert].float() if adapted else weight
        return x @ weight.T + (bias[expert] if biased else 0)

    expected = sum(
        (scores * (chosen == 4 + expert)).sum(1, keepdim=True)
        * linear(1, expert, gated(linear(0, expert, x.float()), activation))
        for expert in range(4)
    )
    assert_near(
        experts(x, scores, chosen, *weights, 4, *loras, ranks=2, biases=biases, activation=activation), expected
    )


def check_elementwise(device, dtype):
    from megatron_rollout.kernels.activations import soft_cap
    from megatron_rollout.kernels.fused import swiglu

    torch.manual_seed(0)
    x = torch.randn(3, 2 * 1100, device=device).mul(3).to(dtype)
    for activation in ACTIVATIONS:
        assert_near(swiglu(x, activation=activation), gated(x.float(), activation))
    assert_near(soft_cap(x * 8, 30.0), 30 * (x.float() * 8 / 30).tanh())
    assert soft_cap(x.new_tensor([-1e30, 0, 1e30]), 30.0).tolist() == [-30, 0, 30]
    assert soft_cap(x.new_tensor([torch.nan]), 30.0).isnan()
