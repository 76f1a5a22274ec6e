"""The kernels at the shapes that one rank of a large model has, at 128k tokens and at offsets beyond 2^31 elements."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sizes import sized

from megatron_rollout.engine.attention.plan import plan_decode, plan_prefill

TOLERANCE = 0.02
#: A rank's query heads, and the widths of the keys and values of its one KV head.
ATTENTION = {
    "Qwen3-30B-TP8": (4, 128, 128),
    "GLM-4.5-TP8": (12, 128, 128),
    "Qwen3.5-35B-TP8": (2, 256, 256),
    "DeepSeek-V3-TP8": (16, 576, 512),
    "GLM-4.7-Flash-TP4": (5, 576, 512),
}
#: All experts, those of a rank, the hidden size and an expert's width.
EXPERTS = {"Kimi-K2-TP4": (384, 96, 7168, 2048), "GLM-4.5-TP32": (160, 5, 5120, 1536)}


@pytest.fixture(autouse=True)
def _seeded_and_freed():
    torch.manual_seed(0)
    yield
    torch.cuda.empty_cache()


def random(*shape, std=1.0):
    return torch.empty(shape, device="cuda", dtype=torch.bfloat16).normal_(0, std)


def error(found, expected):
    return float((found.float() - expected).norm() / expected.norm())


@pytest.mark.parametrize(("heads", "key", "value"), ATTENTION.values(), ids=ATTENTION)
def test_attention(heads, key, value):
    from megatron_rollout.kernels.planned_attention import PlannedAttention

    longest, chunk, prefix = sized((131_000, 700, 1000), (3000, 150, 20))
    width = -(-longest // 64)
    blocks = 2**31 // (64 * key) + 4 * width
    cache = torch.zeros(blocks, 1, 64, key, device="cuda", dtype=torch.bfloat16).transpose(1, 2)
    cache[-4 * width :].normal_()
    table = blocks - 1 - np.random.default_rng(0).permutation(4 * width).reshape(4, width)
    table[1, :prefix] = table[0, :prefix]
    lengths = np.array([longest, prefix * 64 + 5, 1, longest - 9])
    kernel = PlannedAttention(heads, cache, value, key**-0.5)
    sizes = dict(block_size=64, workers=kernel.workers, queries=kernel.decode_queries)
    plan = plan_decode(lengths[:3], table, np.array([prefix, prefix, 0]), **sizes) | {"table": table}
    plan |= plan_prefill(
        lengths[3:] - chunk, np.array([chunk]), first=3, first_token=3, width=width, queries=kernel.prefill_queries
    )
    plan = {name: torch.tensor(array.ravel(), dtype=torch.int32, device="cuda") for name, array in plan.items()}
    q = random(3 + chunk, heads, key, std=2.0)
    out = q.new_zeros(3 + chunk, heads, value)
    kernel.decode(q, cache, cache, out, plan, 3)
    kernel.prefill(q, cache, cache, out, plan)
    for token in (0, 1, 2, 3, 3 + chunk // 2, 2 + chunk):
        row = min(token, 3)
        length = lengths[row] - (2 + chunk - token) * (row == 3)
        keys = cache[torch.tensor(table[row], device="cuda")].flatten(0, 1)[:length, 0].float()
        assert error(out[token], (q[token].float() @ keys.T * key**-0.5).softmax(-1) @ keys[:, :value]) < TOLERANCE


def _rope_at_zero(width):
    return torch.ones(1, width // 2, device="cuda").bfloat16(), torch.zeros(1, width // 2, device="cuda").bfloat16()


def _last_place(blocks):
    """Return the position 0, and the last place of the cache."""
    return torch.tensor([[0], [blocks * 64 - 1]], device="cuda", dtype=torch.int32).unbind()


def test_keys_and_values_are_written_at_the_end_of_a_large_cache():
    from megatron_rollout.kernels.kv_append import append_kv

    blocks = 2**31 // (2 * 64 * 128) + 2
    keys, values = (torch.zeros(blocks, 2, 64, 128, device="cuda", dtype=torch.bfloat16).transpose(1, 2) for _ in "kv")
    q, k, v = random(1, 2, 4, 128), random(1, 2, 128), random(1, 2, 128)
    append_kv((q, k, v), (keys, values), _rope_at_zero(128), *_last_place(blocks))
    assert keys[-1, -1].equal(k[0]) and values[-1, -1].equal(v[0])


def test_latents_are_written_at_the_end_of_a_large_cache():
    from megatron_rollout.kernels.kv_append import append_latent

    blocks = 2**31 // (64 * 576) + 2
    cache = torch.zeros(blocks, 64, 1, 576, device="cuda", dtype=torch.bfloat16)
    down, norm = random(1, 576), random(512)
    append_latent(random(1, 4, 64), down, random(1, 4, 576), cache, _rope_at_zero(64), *_last_place(blocks), norm, 1e-6)
    latent = torch.nn.functional.rms_norm(down[0, :512].float(), [512], norm.float(), 1e-6)
    assert error(cache[-1, -1, 0, :512], latent) < TOLERANCE and cache[-1, -1, 0, 512:].equal(down[0, 512:])


@pytest.mark.real_gpu("real sizes")
@pytest.mark.parametrize(("total", "here", "hidden", "size"), EXPERTS.values(), ids=EXPERTS)
def test_experts(total, here, hidden, size):
    from megatron_rollout.kernels import moe

    fc1 = random(here, 2 * size, hidden, std=hidden**-0.5)
    fc2 = random(here, hidden, size, std=size**-0.5)
    first = total - here
    for tokens in (64, 40_000):
        x = random(tokens, hidden)
        logits = random(tokens, total).float()
        bias = torch.rand(total, device="cuda") / 100
        scores, chosen = moe.choose(logits, 8, sigmoid=True, normalized=True, bias=bias, scale=2.5)
        ranked = logits.sigmoid() + bias
        assert error(ranked.gather(1, chosen), ranked.topk(8).values) < 1e-5
        found = moe.experts(x, scores, chosen, fc1, fc2, first, ranks=total // here)[-64:]
        expected = 0
        for number in range(here):
            gate, up = (x[-64:].float() @ fc1[number].float().T).chunk(2, -1)
            weight = (scores * (chosen == first + number)).sum(1, keepdim=True)[-64:]
            expected += (torch.nn.functional.silu(gate) * up) @ fc2[number].float().T * weight
        assert error(found, expected) < TOLERANCE


def test_group_limited_routing_runs_in_a_graph(world):
    from megatron.core.inference.utils import InferenceMode

    from megatron_rollout.engine.cuda_graphs import CudaGraphs
    from megatron_rollout.model.architecture import MoEConfig
    from megatron_rollout.model.families import ExpertNames
    from megatron_rollout.model.layers.moe import Router

    config = SimpleNamespace(hidden_size=7168, params_dtype=torch.bfloat16, sequence_parallel=False)
    router = Router(MoEConfig(frozenset(), 256, 8, 2048, 2048, True, True, 2.5, (8, 4), ExpertNames()), config)
    router.weight.data.normal_(0, 0.02)
    router.bias.data.uniform_(0, 0.1)
    x = random(16, 7168)
    captured = []
    graphs = CudaGraphs()
    InferenceMode.set_active()
    try:
        with torch.inference_mode():
            graphs.capture((False, 16), lambda: captured.append(router(x)))
            x.normal_()
            graphs[False, 16].replay()
            torch.testing.assert_close(captured[-1], router(x))
    finally:
        InferenceMode.unset_active()
