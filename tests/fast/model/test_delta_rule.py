"""The chunked gated delta rule equals its recurrence in float64, however much a head forgets."""

import pytest
import torch
import torch.nn.functional as F


def _recurrence(query, key, value, decay, beta):
    state, found = query.new_zeros(query.shape[1], key.shape[-1], value.shape[-1]), []
    for q, k, v, g, b in zip(query, key, value, decay, beta, strict=True):
        state = state * g.exp()[:, None, None]
        state = state + k[..., None] * (b[:, None] * (v - (k[..., None] * state).sum(1)))[:, None]
        found.append((q[..., None] * state).sum(1))
    return torch.stack(found), state


def _errors(rank, world, strength):
    from megatron_rollout.model.layers.gated_delta import delta_rule

    torch.manual_seed(0)
    lens, heads = [127, 64, 5], 4
    query, key, value = (F.normalize(torch.randn(sum(lens), heads, 8), dim=-1) for _ in range(3))
    decay, beta = -strength * torch.rand(sum(lens), heads) ** 8, torch.rand(sum(lens), heads)
    inputs = [x.requires_grad_() for x in (query, key, value, decay, beta)]
    output, states = delta_rule(*inputs, lens)
    outputs, finals = zip(*map(_recurrence, *(x.double().split(lens) for x in inputs)), strict=True)
    found, exact = (output, states), (torch.cat(outputs), torch.stack(finals))
    found, exact = (
        (*pair, *torch.autograd.grad(sum(x.square().sum() for x in pair), inputs)) for pair in (found, exact)
    )
    return [float((a - b).abs().max() / b.abs().max()) for a, b in zip(found, exact, strict=True)]


@pytest.mark.parametrize("strength", [0.1, 200.0])
def test_outputs_states_and_gradients_keep_their_digits(one_rank, strength):
    (errors,) = one_rank.run(_errors, strength)
    assert max(errors) < 2e-6, errors
