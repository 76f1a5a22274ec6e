"""The cache's size per token, its default batch size, its graph sizes, and the server flags that set them."""

import random
from dataclasses import replace

import pytest
import torch
from published_models import NEMOTRON

from benchmarks.shapes import SHAPES
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.engine.cache.cache_size import (
    CacheSize,
    cache_size,
    default_max_requests,
    kv_bytes_per_sample,
    kv_bytes_per_token,
    ring_bytes,
    state_bytes,
)
from megatron_rollout.model.architecture import MLAConfig
from megatron_rollout.model.hf_config import architecture_from_config, read_architecture
from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.serve.memory import describe


@pytest.fixture
def qwen3_4b(checkpoints):
    return replace(read_architecture(checkpoints["qwen3"]), num_layers=36, num_heads=32, num_kv_heads=8, head_dim=128)


def test_mla_caches_only_the_latent(qwen3_4b):
    deepseek_v3 = replace(
        qwen3_4b, num_layers=61, num_heads=128, num_kv_heads=128, latent=MLAConfig(1536, 512, 128, 64, 128)
    )
    assert kv_bytes_per_token(deepseek_v3) == kv_bytes_per_token(deepseek_v3, tp=8) == 70_272


def test_tp_divides_the_cache_down_to_one_kv_head(qwen3_4b):
    assert [kv_bytes_per_token(qwen3_4b, tp=tp) for tp in (1, 8, 16)] == [147_456, 18_432, 18_432]


def test_the_default_batch_size_follows_the_memory(qwen3_4b):
    assert [default_max_requests(qwen3_4b, EngineConfig(buffer_size_gb=gb)) for gb in (4.5, 36, 100)] == [64, 512, 1024]


def test_fp8_takes_half_and_two_scales_per_head(qwen3_4b):
    assert kv_bytes_per_token(qwen3_4b, dtype="fp8_e4m3") == 147_456 // 2 + 36 * 8 * 8
    deepseek_v3 = replace(qwen3_4b, num_layers=61, latent=MLAConfig(1536, 512, 128, 64, 128))
    assert kv_bytes_per_token(deepseek_v3, dtype="fp8_e4m3") == 70_272 // 2 + 61 * 8


def test_the_fp8_cache_is_never_the_default_nor_true_on_policy(checkpoints):
    for flags, expected in (("", "auto"), ("--kv-cache-dtype bf16", "auto"), ("--kv-cache-dtype fp8_e4m3", "fp8_e4m3")):
        engine = make_spec(parse(["--model-path", str(checkpoints["qwen3"]), *flags.split()])).engine
        assert engine.kv_cache_dtype == expected
    with pytest.raises(ConfigError, match="set kv_cache_dtype to auto"):
        EngineConfig(kv_cache_dtype="fp8_e4m3", true_on_policy=True)


def _with_windows(a, window, full_layers):
    plain = a.attention(0)
    layers = [plain] * full_layers + [replace(plain, window=window)] * (a.num_layers - full_layers)
    return replace(a, attention_layers=tuple(layers))


def test_a_windowed_layer_does_not_grow_beyond_its_window(qwen3_4b):
    mixed = _with_windows(qwen3_4b, 1024, full_layers=6)
    sizes = [kv_bytes_per_sample(mixed, length) // 4096 for length in (1, 1024, 1025, 32768)]
    assert sizes == [36, 36 * 1024, 36 * 1024 + 6, 30 * 1024 + 6 * 32768]
    config = EngineConfig(max_sequence_length=8192, buffer_size_gb=40)
    assert "35 samples" in describe(qwen3_4b, config, 1, 1)
    assert "inside sliding windows), or 125 samples" in describe(mixed, config, 1, 1)


def test_blocks_and_pages_fit_the_memory_and_hold_at_least_what_blocks_alone_would(qwen3_4b):
    rng, divided = random.Random(0), 0
    for _ in range(300):
        full = rng.choice((0, 6, 18, 35))
        a = _with_windows(qwen3_4b, rng.choice((1, 128, 1000, 4096)), full)
        config = EngineConfig(
            max_sequence_length=rng.choice((512, 8192, 131072)),
            buffer_size_gb=2 ** rng.uniform(-3, 7),
            max_requests=rng.choice((1, 256)),
            speculative_algorithm=rng.choice((None, "ngram")),
        )
        size = cache_size(a, config)
        used = (size.blocks + 1) * full + ((size.window_pages or size.blocks) + 1) * (36 - full)
        assert used * 64 * 4096 <= config.buffer_size_gb * 2**30
        assert size.blocks >= cache_size(qwen3_4b, config).blocks
        if size.window_pages:
            divided += 1
            assert size.window_pages * 64 >= min(config.max_sequence_length, size.window + config.max_tokens + 64)
    assert 100 < divided < 300


def test_states_and_blocks_fit_the_memory_and_run_out_together():
    rng, balanced = random.Random(0), 0
    models = [architecture_from_config(config) for config in NEMOTRON.values()]
    for _ in range(300):
        a, context = rng.choice(models), rng.choice((512, 8192, 262144))
        config = EngineConfig(max_sequence_length=context, buffer_size_gb=2 ** rng.uniform(1.5, 7))
        config = replace(config, max_requests=rng.choice((1, default_max_requests(a, config))))
        size, state, block = cache_size(a, config), state_bytes(a), 64 * kv_bytes_per_token(a)
        used = (config.max_requests + 1 + size.snapshots) * state + (size.blocks + 1) * block
        used += (config.max_requests + 1) * ring_bytes(a, config)
        assert 0 <= config.buffer_size_gb * 2**30 - used < block + 1
        assert size.blocks * 64 >= context or size.snapshots <= 2
        if size.blocks * 64 > 2 * context + 64 * state / block:
            balanced += 1
            typical = min(context, 8192) // 64
            assert 0 <= size.blocks - size.snapshots * typical <= typical + state / block
    assert balanced > 100


def test_the_capacity_counts_the_rings():
    a = architecture_from_config(NEMOTRON["Nano-30B-A3B"])
    plain = EngineConfig(buffer_size_gb=40, max_sequence_length=32768)
    drafting = replace(plain, speculative_algorithm="ngram")
    # Each of 23 layers has 15 updates of 8 keys, 64 values and 64 decays, and 13 inputs of its convolution.
    ring = 23 * (15 * (8 * 128 * 2 + 64 * 64 * 4 + 64 * 4) + 13 * 6144 * 2)
    assert (ring_bytes(a, drafting), ring_bytes(a, drafting, tp=2)) == (ring, ring // 2)
    assert default_max_requests(a, drafting) < 0.95 * default_max_requests(a, plain)
    size, block = cache_size(a, drafting), 64 * kv_bytes_per_token(a)
    used = 257 * ring + (257 + size.snapshots) * state_bytes(a) + (size.blocks + 1) * block
    assert 0 <= 40 * 2**30 - used <= block


def test_rings_lower_only_the_default_batch():
    """The states of 512 requests take just under half of this cache, which is the limit for an explicit batch."""
    a = architecture_from_config(SHAPES["qwen3.5-4b"])
    config = EngineConfig(buffer_size_gb=50, max_sequence_length=32768, speculative_algorithm="ngram")
    assert default_max_requests(a, config) >= 260
    largest = replace(config, max_requests=512, speculative_num_steps=8)
    assert cache_size(a, largest).full_samples(largest) >= 10


def _allocated(rank, world, checkpoint):
    from megatron_ranks import build_rank

    engine = build_rank(checkpoint, buffer_size_gb=0.01, kv_cache_management_mode="recompute").engine
    tensors = [
        tensor for pair in (engine.runner.cache.attention | engine.runner.cache.recurrent).values() for tensor in pair
    ]
    awake = tensors[0].untyped_storage().nbytes()
    engine.suspend()
    return awake / 2**30, sum(tensor.untyped_storage().nbytes() for tensor in tensors)


@pytest.mark.parametrize("family", ["qwen3", "deepseek_v3", "qwen3_5_text"])
def test_the_kv_cache_allocates_its_budget_and_frees_all_of_it(one_rank, checkpoints, family):
    assert one_rank.run(_allocated, str(checkpoints[family])) == [(pytest.approx(0.01, rel=0.002), 0)]


@pytest.mark.parametrize(
    ("flags", "prefix_caching", "max_tokens"),
    [
        ("", True, 8192),
        ("--rollout-prefix-cache --disable-radix-cache", True, 8192),
        ("--disable-radix-cache --chunked-prefill-size 100", False, 100),
        ("--deterministic --chunked-prefill-size -1", False, 512),
        ("--rollout-prefix-cache --chunked-prefill-size 8 --max-running-requests 16", True, 16),
    ],
)
def test_sglangs_flags_reach_the_engine(checkpoints, flags, prefix_caching, max_tokens):
    engine = make_spec(parse(["--model-path", str(checkpoints["qwen3"]), *flags.split()])).engine
    assert (engine.prefix_caching, engine.max_tokens) == (prefix_caching, max_tokens)


def _sizes(rank, world):
    from megatron_rollout.engine.cuda_graphs import graph_sizes

    mixed = graph_sizes(8192, prefill=True, multiple=3)
    return graph_sizes(690, prefill=False), graph_sizes(64, prefill=False, multiple=8, most=4), mixed


def test_graph_sizes_pad_little_and_include_the_largest_batch(one_rank):
    [(sizes, few, mixed)] = one_rank.run(_sizes)
    assert sizes[:4] == [1, 2, 4, 8] and sizes[-1] == 690
    assert all(larger - smaller <= max(8, smaller / 8) for smaller, larger in zip(sizes, sizes[1:], strict=False))
    assert mixed[-1] == 2046, "rounding up would capture FlashAttention, which takes its lengths from the host"
    assert few == [16, 32, 48, 64]


def _restored_targets(rank, world, checkpoint):
    from megatron_rollout.engine.cache.kv_cache import KVCache

    config = EngineConfig(block_size_tokens=8, kv_cache_dtype="fp8_e4m3")
    cache = KVCache(read_architecture(checkpoint), [0], config, CacheSize(3, 0), tp=1, dtype=torch.float)
    assert not cache.attention[0][0].is_contiguous()
    cache.release([1, 2])
    return [target.is_contiguous() for target, _, _ in cache._offloaded]


def test_an_offloaded_cache_is_restored_into_contiguous_tensors(one_rank, checkpoints):
    """With deterministic algorithms, CUDA's `index_put_` copies all of any other target."""
    assert one_rank.run(_restored_targets, str(checkpoints["qwen3"])) == [[True] * 4]
