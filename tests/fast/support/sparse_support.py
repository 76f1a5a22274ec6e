"""Checks of sparse attention that the CPU and GPU tests share."""

import random

import torch


def check_kernels(device, dtype, *, heads, width, top_k, rank, rope, positions):
    """Compare the kernels with torch on a shuffled cache, in which every row that they must not read is NaN."""
    from megatron_rollout.engine.cache.fp8 import quantize
    from megatron_rollout.kernels import sparse_mla as kernels
    from megatron_rollout.model.layers.sparse_mla import select_keys

    torch.manual_seed(0)
    with torch.device(device):
        tokens, block = len(positions), 16
        blocks = max(positions) // block + 1
        table = torch.randperm(tokens * blocks).view(tokens, blocks).int()
        rows, positions = torch.randperm(tokens).int(), torch.tensor(positions).int()
        places = (table[rows, :, None] * block + torch.arange(block)).flatten(1)
        # Small integers make the scores exact, and many of them equal. One token has only negative scores.
        queries, weights, keys = (
            torch.randint(-2, 3, shape).to(dtype)
            for shape in ((tokens, heads, width), (tokens, heads), (places.numel(), width))
        )
        weights[-1] = -1
        scores = (weights[:, None].double() @ (queries.double() @ keys[places].double().mT).relu())[:, 0]
        future = torch.arange(places.shape[1]) > positions[:, None]
        keys[places[future]] = torch.nan
        expected = scores.masked_fill(future, -torch.inf).argsort(dim=1, descending=True, stable=True)[:, :top_k]
        expected = expected.sort().values
        expected[expected > positions[:, None]] = -1
        reference = select_keys(queries[:, None], weights[:, None], keys[places], positions[:, None], top_k)
        assert torch.equal(reference[:, 0], expected.int())
        rows[0], expected[0] = -1, -1  # This is a padding token.
        selected = torch.full((tokens, top_k), -7).int()
        kernels.select(queries, weights, keys.view(-1, block, width), table, rows, positions, selected)
        assert torch.equal(selected, expected.int())

        chosen = places.gather(1, expected.clamp(min=0)).masked_fill(expected < 0, -1).int()
        q, cache = (
            torch.randn(tokens, heads, rank + rope).to(dtype),
            torch.full((len(keys), rank + rope), torch.nan).to(dtype),
        )
        cache[chosen[chosen >= 0]] = torch.randn(int((chosen >= 0).sum()), rank + rope).to(dtype)
        values, scales = zip(*map(quantize, cache.tensor_split([rank], -1)), strict=True)
        rounded = torch.cat([part.float() * scale[:, None] for part, scale in zip(values, scales, strict=True)], -1)
        for stored, own_scales, meant in ((cache, None, cache), (torch.cat(values, -1), scales, rounded)):
            out = kernels.attend(q, stored, chosen, rows, positions, rank, 0.1, own_scales).double()
            assert not out[0].any()
            for token in range(1, tokens):
                latents = meant[chosen[token][chosen[token] >= 0]].double()
                exact = (0.1 * q[token].double() @ latents.T).softmax(-1) @ latents[:, :rank]
                torch.testing.assert_close(out[token], exact, atol=1e-5 if dtype == torch.float32 else 4e-2, rtol=0)


def check_engine(checkpoint):
    """Generate with chunked prefill, a prefix hit, mixed steps and drafts, with the kernels and with torch."""
    from drafts import Script
    from engine_scenarios import run_alone
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    reference = build_rank(checkpoint, attention_backend="torch", return_indexer_topk=True).engine
    options = dict(speculative_algorithm="ngram", speculative_adaptive=False, async_scheduling=True, max_requests=2)
    engine = build_rank(
        checkpoint, attention_backend="triton", return_indexer_topk=True, max_tokens=20, **options
    ).engine
    script, text = Script(engine, 0.7, vary=False), tuple(random.Random(0).choices(range(120), k=29))
    for number, prompt in enumerate((text, text[:18])):
        engine.add(request := GenerationRequest(str(number), prompt, SamplingParams(max_new_tokens=5)))
        script.answers[str(number)] = run_alone(reference, request)
    outputs = drain(engine)
    assert outputs["1"].cached_tokens == 16 and engine.counters.drafts.accepted
    for name, expected in script.answers.items():
        assert (outputs[name].output_ids, outputs[name].indexer_topk) == (expected.output_ids, expected.indexer_topk)
        torch.testing.assert_close(outputs[name].logprobs, expected.logprobs, atol=1e-4, rtol=0)
