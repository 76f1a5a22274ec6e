"""Checks of the kernels' windows, sinks, soft caps and FP8 cache against torch, for a real or a simulated GPU."""

import random

import numpy as np
import torch

from megatron_rollout.engine.attention.plan import plan_decode, plan_prefill
from megatron_rollout.engine.cache.fp8 import FP8, quantize, read_places
from megatron_rollout.model.layers.chunked_attention import chunked_attention

#: The options of `check_attention`: each variant alone, and all together.
VARIANTS = (
    dict(window=21),
    dict(window=1, drafts=2),
    dict(sinks=True),
    dict(soft_cap=2.0),
    dict(fp8=True),
    dict(fp8=True, rope=16, drafts=1),
    dict(window=48, sinks=True, soft_cap=2.0, fp8=True, drafts=2),
)


def _paged(x):
    """Return x [blocks, block size, KV heads, ...] with the strides of the engine's cache."""
    return x.transpose(1, 2).contiguous().transpose(1, 2)


def _random_cache(shape, rank, dtype, fp8, device):
    """Return keys and values, and their scales. Tokens differ in magnitude, and block 0 holds NaN."""
    keys, values = (torch.randn(shape, device=device) * torch.rand(*shape[:3], 1, device=device) * 2 for _ in range(2))
    keys[0] = values[0] = torch.nan
    if not fp8:
        keys = _paged(keys.to(dtype))
        return (keys, keys if rank else _paged(values.to(dtype))), None
    cache, scales = zip(*map(quantize, keys.tensor_split([rank], -1) if rank else (keys, values)), strict=True)
    cache = [_paged(torch.cat(cache, -1))] * 2 if rank else map(_paged, cache)
    return tuple(cache), tuple(map(_paged, scales))


def check_attention(
    device, seed, *, heads=4, kv_heads=2, width=24, rope=0, block=16, longest=110, dtype=torch.float32,
    window=None, sinks=False, soft_cap=None, fp8=False, drafts=0,
):  # fmt: skip
    """Run a step of three decoding requests, two of them with a shared prefix, and two prefills."""
    from megatron_rollout.kernels.planned_attention import PlannedAttention

    rng = random.Random(seed)
    torch.manual_seed(seed)
    kv_heads, rank, columns = (1, width, -(-longest // block)) if rope else (kv_heads, 0, -(-longest // block))
    counts = np.array([drafts + 1] * 3 + [rng.randint(1, longest // 3) for _ in range(2)])
    cached = np.array([rng.randint(least, longest - longest // 3 - 1) for least in (2 * block, 2 * block, 0, 0, 0)])
    # As with drafts in flight, the plan knows only bounds of the lengths.
    known = np.maximum(cached[:3] - [rng.randint(0, drafts) for _ in range(3)], [2 * block, 2 * block, 0])
    table = 1 + np.random.default_rng(seed).permutation(5 * columns).reshape(5, columns)
    table[1, :2] = table[0, :2]
    if window:
        table[np.arange(columns) < (np.append(known, cached[3:])[:, None] + 1 - window) // block] = 0
    cache, scales = _random_cache((5 * columns + 1, block, kv_heads, width + rope), rank, dtype, fp8, device)
    logits = torch.randn(heads, device=device).add(2).to(dtype) if sinks else None
    q, scale = torch.randn(counts.sum(), heads, width + rope, device=device).to(dtype), 2 * width**-0.5

    kernel = PlannedAttention(heads, cache[0], width, scale, window=window, soft_cap=soft_cap, dtype=dtype)
    plan = plan_decode(
        known + 2 * drafts + 1, table, np.array([2, 2, 0]), block_size=block, workers=kernel.workers,
        queries=kernel.decode_queries, width=drafts + 1, first_keys=known + 1 - window if window else None,
    )  # fmt: skip
    decoded, queries = 3 * (drafts + 1), kernel.prefill_queries
    plan |= plan_prefill(cached[3:], counts[3:], first=3, first_token=decoded, width=columns, queries=queries)
    plan["table"] = table
    if drafts or window:
        plan["visible"] = cached[:3, None] + np.arange(1, drafts + 2)
    plan = {name: torch.tensor(array.ravel(), dtype=torch.int32, device=device) for name, array in plan.items()}
    found = q.new_zeros(len(q), heads, width)
    kernel.decode(q, *cache, found, plan, decoded, logits, scales)
    kernel.prefill(q, *cache, found, plan, logits, scales)

    seen = [np.arange(max(0, n + 1 - (window or n + 1)), n + count) for n, count in zip(cached, counts, strict=True)]
    places = np.concatenate([row[at // block] * block + at % block for row, at in zip(table, seen, strict=True)])
    k, v = (x.float() for x in read_places(cache, scales, torch.tensor(places, device=device), torch.float32, rank))
    options = dict(window=window, soft_cap=soft_cap, sinks=logits)
    expected = chunked_attention(q.float(), k, v, counts.tolist(), list(map(len, seen)), scale, **options)[..., :width]
    tolerance = 1e-5 if dtype == torch.float32 else 0.03
    torch.testing.assert_close(found.float(), expected, atol=tolerance, rtol=tolerance)


def check_fp8_append(device, dtype=torch.float32):
    """An FP8 cache gets what a plain one gets, up to FP8's rounding, at magnitudes far outside the range of FP8."""
    from megatron_rollout.kernels.kv_append import append_kv, append_latent

    torch.manual_seed(0)
    magnitudes = torch.tensor([1e-6, 1.0, 1e5, 0.0], device=device)[:, None, None]
    q, k, v = ((torch.randn(4, 2, 24, device=device) * magnitudes).to(dtype) for _ in range(3))
    angles = torch.randn(4, 4, device=device)
    rope = angles.cos().to(dtype), angles.sin().to(dtype)
    where = torch.arange(4, device=device).int(), torch.tensor([37, 2, 16, 15], device=device).int()
    for rank, kv_heads in ((0, 2), (16, 1)):
        results = []
        for kind in (dtype, FP8):
            cache = tuple(_paged(torch.zeros(3, 16, kv_heads, 24, device=device).to(kind)) for _ in range(2))
            scales = tuple(_paged(torch.zeros(3, 16, kv_heads, device=device)) for _ in range(2))
            scales = scales if kind == FP8 else None
            if rank:
                down, norm = k[:, 0].contiguous(), torch.full((rank,), 900.0, device=device, dtype=dtype)
                append_latent(q[..., rank:], down, torch.empty_like(q), cache[0], rope, *where, norm, 1e-6, scales)
            else:
                append_kv((q[:, :, None], k, v), cache, rope, *where, scales=scales)
            read = read_places(cache, scales, where[1], torch.float32, rank)
            results.append(read[0].tensor_split([rank], -1) if rank else read)
        for exact, rounded in zip(*results, strict=True):
            bound = exact.abs() / 16 + exact.abs().amax(-1, keepdim=True) / 2**16
            assert ((rounded - exact).abs() <= bound).all()


def check_engine(checkpoint, **options):
    """Generate with kernels and with torch: chunked prefill, a prefix hit and drafts."""
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    text, results = tuple(random.Random(0).choices(range(120), k=47)), []
    options |= dict(max_tokens=30, max_requests=2, speculative_algorithm="ngram", speculative_num_steps=1)
    for backend in ("triton", "torch"):
        engine = build_rank(checkpoint, attention_backend=backend, async_scheduling=True, **options).engine
        for name, prompt in (("long", text), ("short", text[:33])):
            engine.add(GenerationRequest(name, prompt, SamplingParams(max_new_tokens=3, temperature=0.0)))
        results.append(drain(engine))
    found, expected = results
    # With FP8, a difference in the last bit of a key may round it to another value.
    tolerance = 2e-2 if "kv_cache_dtype" in options else 1e-4
    for name, output in expected.items():
        assert found[name].output_ids == output.output_ids
        torch.testing.assert_close(found[name].logprobs, output.logprobs, atol=tolerance, rtol=0)
