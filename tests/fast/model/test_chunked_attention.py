"""Packed attention with windows, sinks and soft caps, against a formula for one sequence at a time."""

import random

import pytest
import torch

from megatron_rollout.model.layers import chunked_attention
from megatron_rollout.model.layers.attention import varlen_attention


def one_sequence(q, k, v, scale, window, soft_cap, sinks):
    k, v = (x.repeat_interleave(q.shape[1] // x.shape[1], 1).transpose(0, 1) for x in (k, v))
    scores = q.transpose(0, 1) @ k.mT * scale
    if soft_cap:
        scores = (scores / soft_cap).tanh() * soft_cap
    distance = torch.arange(k.shape[1] - len(q), k.shape[1])[:, None] - torch.arange(k.shape[1])
    weights = scores.exp() * ((distance >= 0) & (distance < (window or k.shape[1])))
    total = weights.sum(-1, keepdim=True) + (0 if sinks is None else sinks.exp()[:, None, None])
    return (weights / total @ v).transpose(0, 1)


@pytest.mark.parametrize("seed", range(14))
def test_outputs_and_gradients_follow_the_formula(seed, monkeypatch):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    monkeypatch.setattr(chunked_attention, "_MOST_QUERIES", rng.choice((5, 16, 512)))
    monkeypatch.setattr(chunked_attention, "_SHARED_SCORES", rng.choice((1, 400, 2**14)))
    kind = seed % 7 + 1
    window = rng.choice((1, 7, 20)) if kind & 1 else None
    soft_cap = 1.5 if kind & 2 else None
    sinks = torch.randn(4, requires_grad=True) if kind & 4 else None
    q_lens = [rng.randint(1, 30) for _ in range(4)]
    k_lens = [n + rng.choice((0, 0, 1, 25)) for n in q_lens]
    q = torch.randn(sum(q_lens), 4, 8, requires_grad=True)
    k, v = (torch.randn(sum(k_lens), 2, 8, requires_grad=True) for _ in range(2))

    found = varlen_attention(q, k, v, q_lens, k_lens, 0.4, window, soft_cap, sinks)

    pieces = zip(q.split(q_lens), k.split(k_lens), v.split(k_lens), strict=True)
    expected = torch.cat([one_sequence(*piece, 0.4, window, soft_cap, sinks) for piece in pieces])
    torch.testing.assert_close(found, expected)
    inputs = [x for x in (q, k, v, sinks) if x is not None]
    grad = torch.randn_like(found)
    torch.testing.assert_close(torch.autograd.grad(found, inputs, grad), torch.autograd.grad(expected, inputs, grad))
