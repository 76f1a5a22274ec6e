"""Checks of the generation kernels against torch, for a real or a simulated GPU."""

import random

import torch


def check_engine(checkpoint):
    """Generate with chunked prefill, a shared prefix, mixed steps and a second turn, with kernels and with torch."""
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    text, results = tuple(random.Random(0).choices(range(120), k=64)), []
    for backend in ("triton", "torch"):
        engine = build_rank(checkpoint, attention_backend=backend, max_tokens=30, max_requests=4).engine
        for i, prompt in enumerate((text[:34], text[:33], text[50:])):
            engine.add(GenerationRequest(str(i), prompt, SamplingParams(max_new_tokens=5)))
        outputs = drain(engine)
        engine.add(GenerationRequest("turn", text[50:] + outputs["2"].output_ids, SamplingParams(max_new_tokens=1)))
        results.append(outputs | drain(engine))
    found, expected = results
    assert (found["1"].cached_tokens, found["turn"].cached_tokens) == (32, 16)
    for name, output in expected.items():
        assert found[name].output_ids == output.output_ids
        torch.testing.assert_close(found[name].logprobs, output.logprobs, atol=1e-4, rtol=0)


def check_top_k_top_p(device, vocab):
    from megatron_rollout.engine.sampler.sampler import apply_top_k_top_p
    from megatron_rollout.kernels.top_k_top_p import truncate

    torch.manual_seed(0)
    settings = [
        (1.0, 0, 0.95),
        (0.6, 50, 1.0),
        (1.3, 20, 0.8),
        (1.0, 0, 1.0),
        (1.0, 0, 0.0),
        (1.0, 7, 0.5),
        (1.0, 9, 0.9),
        # These are shares of the whole distribution. Top-k keeps fewer tokens in the first, and top-p in the others.
        (1.3, 20, -0.8),
        (0.6, 50, -0.7),
        (1.0, 0, -0.5),
    ]
    temperature, top_k, top_p = (torch.tensor(column, device=device) for column in zip(*settings, strict=True))
    logits = torch.randn(len(settings), vocab, device=device).mul(3).bfloat16()
    logits[5], logits[6, 3:] = -2.0, -torch.inf  # One row has only ties, and one has fewer candidates than top-k.
    found, normalizers = truncate(logits, torch.arange(len(settings), device=device), temperature, top_k, top_p)
    scaled = logits.double() / temperature[:, None]
    assert torch.equal(found, logits.masked_fill(apply_top_k_top_p(scaled, top_k, top_p).isneginf(), -torch.inf))
    torch.testing.assert_close(normalizers[:, 0] / temperature + normalizers[:, 1], scaled.logsumexp(-1).float())


def check_sampling(device, gumbel):
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    torch.manual_seed(0)
    logits, results = torch.randn(12, 9000, device=device).mul(3), []
    for fused in (True, False):
        sampler = RequestSampler(9000, torch.device(device), gumbel=gumbel)
        sampler.fused = fused
        for slot in range(12):
            sampler.register(slot, SamplingParams(temperature=slot % 4 / 2, top_k=slot % 3 * 5), seed=slot, drawn=slot)
        tokens, _ = sampler.sample(logits, list(range(12)))
        slots = torch.arange(3, device=device)
        results.append(torch.cat((tokens, sampler.draw(logits[:3], slots, ahead=slots)[0])))
    assert torch.equal(*results)


def check_filters(device):
    """Filtered rows in bfloat16 beside plain ones, with the kernels and with torch."""
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    torch.manual_seed(0)
    kinds = [{}, {"regex": "a"}, {"min_p": 0.2}, {"regex": "a", "top_p": 0.8}, {"top_k": 9}, {"regex": "a"}]
    logits = torch.randn(6, 5000, device=device).mul(3).bfloat16()
    masks = torch.randint(256, (3, 625), dtype=torch.uint8, device=device)
    masks[2] = 0
    for kinds[4]["logit_bias"] in ({}, {7: 100, 8: 99}):
        results = []
        for fused in (True, False):
            sampler = RequestSampler(5000, torch.device(device))
            sampler.fused = fused
            for slot, kind in enumerate(kinds):
                sampler.register(slot, SamplingParams(temperature=0.7, **kind), seed=slot, drawn=0)
            tokens, _ = sampler.sample(logits, list(range(6)), masks=masks)
            assert tokens[5] < 5000 and sampler.last_logprobs[5] == -torch.inf
            results.append((tokens[:5], sampler.last_logprobs))
        torch.testing.assert_close(*results)


def check_non_finite_logits(device):
    """However few logits are not finite, the logprob is not either, and the token can still be embedded."""
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    logits = torch.randn(5, 4100, device=device).bfloat16()
    logits[1], logits[2, 5], logits[3, 4096:], logits[4, 9] = torch.nan, torch.nan, torch.nan, torch.inf
    for params, options in (
        ({}, {}),
        ({"temperature": 0}, {"gumbel": True}),
        ({"top_p": 0.9}, {}),
        ({"temperature": 0}, {"invariant": True}),
    ):
        sampler = RequestSampler(4100, torch.device(device), **options)
        sampler.fused = True
        for slot in range(5):
            sampler.register(slot, SamplingParams(**params), seed=slot, drawn=0)
        tokens, _ = sampler.sample(logits, list(range(5)))
        assert sampler.last_logprobs.isfinite().tolist() == [True] + [False] * 4, (params, options)
        assert 0 <= tokens.min() <= tokens.max() < 4100
