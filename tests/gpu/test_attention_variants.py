"""Sliding windows, sinks, soft caps and the FP8 KV cache: the kernels at real shapes, CUDA graphs, and training."""

import attention_variants
import pytest
import torch
from engine_scenarios import gpu_like_engine, live
from sizes import sized
from tiny_models import make_model

from megatron_rollout.model.layers.attention import varlen_attention
from megatron_rollout.model.layers.chunked_attention import chunked_attention

LONGEST = sized(12_000, 500)
SHAPES = {
    "gpt-oss": dict(heads=64, kv_heads=8, width=64, window=128, sinks=True),
    "gpt-oss-full-drafts": dict(heads=64, kv_heads=8, width=64, sinks=True, drafts=3),
    "gemma4": dict(heads=32, kv_heads=16, width=256, window=sized(1024, 100), drafts=2),
    "gemma4-full": dict(heads=32, kv_heads=4, width=512),
    "soft-cap": dict(heads=32, kv_heads=8, width=128, window=sized(4096, 192), soft_cap=5.0),
    "qwen3-fp8": dict(heads=32, kv_heads=8, width=128, fp8=True),
    "deepseek-fp8": dict(heads=16, width=512, rope=64, fp8=True),
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_kernels(shape):
    for seed in range(3):
        attention_variants.check_attention("cuda", seed, block=64, longest=LONGEST, dtype=torch.bfloat16, **shape)


def test_the_fp8_cache_holds_any_magnitude():
    attention_variants.check_fp8_append("cuda", torch.bfloat16)


@pytest.mark.parametrize("family", ["qwen3", "glm4_moe_lite"])
def test_the_fp8_cache_equals_the_torch_path(world, tmp_path, family):
    attention_variants.check_engine(str(make_model(family, tmp_path)), kv_cache_dtype="fp8_e4m3")


@pytest.mark.parametrize("drafts", [None, "ngram"])
@pytest.mark.parametrize("family", ["mistral", "olmo3", "gemma4_unified_text"])
def test_windows_under_cuda_graphs_equal_the_torch_path_run_alone(world, tmp_path, family, drafts):
    checkpoint = str(make_model(family, tmp_path, sliding_window=21))
    reference = gpu_like_engine(checkpoint, 16, attention_backend="torch", async_scheduling=False)
    sizes = dict(block_size_tokens=16, max_tokens=40, max_sequence_length=256)
    engine = gpu_like_engine(checkpoint, 14, kv_cache_management_mode="offload", speculative_algorithm=drafts, **sizes)
    assert engine.size.window_pages and engine.runner.graphs
    seen = live(engine, reference, seed=0, tolerance=2e-4)
    assert seen["prefix hit"] and seen["abort"] and seen["sleep"]


@pytest.mark.real_gpu("a CUDA library", "torch's FlashAttention")
def test_flash_attention_has_our_window_in_training():
    torch.manual_seed(0)
    q_lens, k_lens = [300, 5, 700], [300, 400, 1400]
    inputs = [torch.randn(sum(n), 4, 64).bfloat16().cuda().requires_grad_() for n in (q_lens, k_lens, k_lens)]
    found = varlen_attention(*inputs, q_lens, k_lens, 0.125, 3)
    expected = chunked_attention(*inputs, q_lens, k_lens, 0.125, window=3, soft_cap=None, sinks=None)
    grad = torch.randn_like(found)
    results = [(out, *torch.autograd.grad(out, inputs, grad)) for out in (found, expected)]
    torch.testing.assert_close(*results, atol=0.05, rtol=0.05)
