"""Sampling: seeds, the token distribution, logprobs, and reproducibility across aborts and weight updates."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from dist_utils import RankPool

LOGPROB_TOLERANCE = 1e-4


def _sampling_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain, use_tokenizer
    from tiny_models import load_reference, logprobs, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, kv_cache_management_mode="recompute", enable_prefix_caching=True).engine
    prompts = random_prompts(12)

    def request(i: int, **params: Any) -> Any:
        merged = dict(temperature=0.7, max_new_tokens=20, seed=i) | params
        return GenerationRequest(f"s{i}", tuple(prompts[i % 12]), SamplingParams(**merged))

    def run(*requests: Any) -> dict[str, Any]:
        for r in requests:
            engine.add(r)
        return drain(engine)

    result: dict[str, Any] = {}
    first = run(*(request(i) for i in range(12)))
    second = run(*(request(i) for i in reversed(range(12))))
    result["same seeds, other order"] = all(first[k].output_ids == second[k].output_ids for k in first)
    other = run(*(request(i, seed=1000 + i) for i in range(12)))
    result["other seeds differ"] = sum(first[k].output_ids != other[k].output_ids for k in first)

    model = load_reference(checkpoint)
    result["worst logprob"] = 0.0
    for temperature in (0.6, 1.0, 1.3):
        outputs = run(*(request(i, temperature=temperature) for i in range(6)))
        for i in range(6):
            o = outputs[f"s{i}"]
            expected = logprobs(model, prompts[i], list(o.output_ids), temperature)
            worst = max(abs(a - b) for a, b in zip(o.logprobs, expected, strict=True))
            result["worst logprob"] = max(result["worst logprob"], worst)

    # An aborted sample resumes with the same random draws, and records the weight version of each token.
    engine.drop_prefix_cache()
    free = int(engine.context.kv_block_allocator.pool_avail)
    engine.add(request(3))
    for _ in range(6):
        engine.step()
    (partial,) = engine.abort()
    went_on = ("output_ids", "logprobs", "weight_versions")
    result["partial"] = (len(partial.output_ids), len(partial.logprobs), partial.finish_reason)
    drain(engine)
    engine.set_version(5)
    whole = run(replace(request(3), **{name: getattr(partial, name) for name in went_on}))["s3"]
    result["resumed equals uninterrupted"] = whole.output_ids == first["s3"].output_ids
    result["spans"] = whole.weight_versions
    engine.drop_prefix_cache()
    result["blocks returned"] = int(engine.context.kv_block_allocator.pool_avail) == free

    # The weight version changes while requests are in flight.
    for i in range(12):
        engine.add(request(i))
    for _ in range(5):
        engine.step()
    engine.suspend()
    engine.set_version(6)
    engine.resume()
    after = drain(engine)
    result["in flight over a suspend"] = all(after[k].output_ids == first[k].output_ids for k in first)
    result["spans over a suspend"] = sorted({o.weight_versions for o in after.values()})

    stop_token = first["s3"].output_ids[4]
    stopped = run(request(3, stop_token_ids=(stop_token,)))["s3"]
    cut_at = first["s3"].output_ids.index(stop_token) + 1
    result["stop id"] = (
        stopped.output_ids == first["s3"].output_ids[:cut_at],
        stopped.finish_reason,
        stopped.matched_stop == stop_token,
        len(stopped.logprobs) == cut_at,
    )

    # This stop string is longer than the engine's default lookback.
    use_tokenizer(engine, SimpleNamespace(decode=lambda ids, **_: " ".join(map(str, ids))))
    long = run(request(3, max_new_tokens=60))["s3"].output_ids
    stopped = run(request(3, max_new_tokens=60, stop=(" ".join(map(str, long[2:46])),)))["s3"]
    result["long stop string"] = (stopped.output_ids == long[:46], stopped.finish_reason)
    use_tokenizer(engine, None)

    # With asynchronous scheduling, a running request's next token comes from a forward with the old weights.
    engine = build_rank(checkpoint, async_scheduling=True).engine
    engine.set_version(6)
    engine.add(request(0))
    for _ in range(4):
        engine.step()
    engine.set_version(7)
    engine.set_version(8)
    engine.add(request(1))
    after = drain(engine)
    result["spans with logits pending"] = after["s0"].weight_versions, after["s1"].weight_versions

    top = run(request(1, top_logprobs=3))["s1"]
    result["top logprobs"] = [len(t) for t in top.top_logprobs] == [3] * 20 and all(
        best >= chosen - 1e-4 for ((_, best), *_), chosen in zip(top.top_logprobs, top.logprobs, strict=True)
    )
    return result


@pytest.mark.e2e
def test_sampling_aborts_and_versions(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_sampling_case, str(checkpoints["qwen3"]))
    assert result["same seeds, other order"]
    assert result["other seeds differ"] == 12
    assert result["worst logprob"] <= LOGPROB_TOLERANCE
    assert result["partial"] == (6, 6, "abort")
    assert result["resumed equals uninterrupted"]
    assert result["spans"] == ((0, 0), (6, 5))
    assert result["blocks returned"]
    assert result["in flight over a suspend"]
    assert ((0, 5), (5, 6)) in result["spans over a suspend"]
    assert all(span[0][0] == 0 for span in result["spans over a suspend"])
    assert result["stop id"] == (True, "stop", True, True)
    assert result["top logprobs"]
    assert result["long stop string"] == (True, "stop")
    assert result["spans with logits pending"] == (((0, 6), (4, 8)), ((0, 8),))


def _largest_noise(rank: int, world: int) -> float:
    """Return the sampling RNG's largest value, by inverting its hash to find a seed that gives all ones."""
    import torch

    from megatron_rollout.engine.sampler.sampler import _MASK, _MIX, signed_seed, uniform

    def undo_shift(x: int, bits: int) -> int:
        found = x
        for _ in range(64 // bits):
            found = x ^ (found >> bits)
        return found

    x = undo_shift(_MASK, 31)
    x = undo_shift(x * pow(_MIX[2], -1, 1 << 64) & _MASK, 27)
    x = undo_shift(x * pow(_MIX[1], -1, 1 << 64) & _MASK, 30)
    return uniform(torch.tensor([signed_seed(x - _MIX[0])]), torch.tensor([1])).item()


def test_sampling_rng_stays_below_one(one_rank: RankPool) -> None:
    """At 1 the last token of the vocabulary would be drawn, whatever its probability."""
    assert one_rank.run(_largest_noise) == [1 - 2**-24]


def _convention_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import torch
    from megatron_ranks import build_rank, drain

    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import GenerationRequest, SamplingParams

    result: dict[str, Any] = {}
    for mode, temperature in (("processed_logprobs", 0.6), ("raw_logprobs", 1.0)):
        engine = build_rank(checkpoint, logprobs_mode=mode).engine
        sampling = SamplingParams(temperature=0.6, max_new_tokens=24, seed=3)
        engine.add(GenerationRequest("a", (3, 1, 4), sampling))
        output = drain(engine)["a"]
        # Recompute the logprobs as training does, in one forward over prompt and response.
        again = SamplingParams(temperature=temperature, max_new_tokens=0, prompt_logprobs=True)
        engine.add(GenerationRequest("b", (3, 1, 4, *output.output_ids), again))
        recomputed = drain(engine)["b"].prompt_logprobs[3:]
        result[mode] = max(abs(a - b) for a, b in zip(output.logprobs, recomputed, strict=True))
    logits = torch.tensor([[2.0, 1.0, 0.0]])
    for raw in (False, True):
        sampler = RequestSampler(3, torch.device("cpu"), raw_logprobs=raw)
        sampler.register(0, SamplingParams(temperature=0.6, top_logprobs=3), seed=1, drawn=0)
        _, draws = sampler.sample(logits, [0])
        found = torch.tensor([logprob for _, logprob in draws.top_logprobs(0, 3)])
        expected = torch.log_softmax(logits if raw else logits / 0.6, -1)
        result[f"three logits, raw={raw}"] = float((found - expected).abs().max())
    return result


def test_logprobs_match_a_recomputation_in_one_forward(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_convention_case, str(checkpoints["qwen3"]))
    assert result["three logits, raw=False"] <= 1e-6
    assert result["three logits, raw=True"] <= 1e-6
    assert result["processed_logprobs"] <= 1e-5, "24 tokens through other matrix shapes"
    assert result["raw_logprobs"] <= 1e-5


@pytest.mark.parametrize("other", [{}, {"min_p": 0.01}], ids=["one piece", "two pieces"])
def test_logprobs_in_the_nucleus_are_those_of_the_draw(other: dict[str, Any]) -> None:
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    probabilities = torch.tensor([0.4, 0.3, 0.2, 0.1])
    cases = [  # The options, and the probability of the tokens that they keep.
        (dict(top_k=2, logprobs_in_nucleus=False, **other), 1.0),
        (dict(top_k=2), 0.7),
        (dict(top_p=0.8), 0.9),
        (dict(top_k=3, top_p=0.75), 0.7),
        (dict(top_k=1), 0.4),
        (dict(top_p=0.0), 0.4),
        (dict(temperature=0.0, top_k=2), 1.0),
        ({}, 1.0),
    ]
    sampler, slots = RequestSampler(4, torch.device("cpu")), list(range(len(cases)))
    for slot, (options, _) in enumerate(cases):
        sampler.register(slot, SamplingParams(**{"logprobs_in_nucleus": True} | options), seed=slot, drawn=0)
    logits = probabilities.log().repeat(len(cases), 1)
    tokens, draws = sampler.sample(logits, slots)
    torch.testing.assert_close(draws.logprobs.exp(), probabilities[tokens] / torch.tensor([kept for _, kept in cases]))
    assert sampler.sample(logits * torch.nan, slots)[1].logprobs.isnan().all(), "a failed row is still marked"


def _distribution_case(rank: int, world: int, checkpoint: str, count: int) -> dict[str, Any]:
    import torch
    from megatron_ranks import build_rank, drain
    from tiny_models import load_reference

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, max_requests=64).engine
    prompt = (3, 1, 4, 1, 5)

    def draw(**params: Any) -> list[int]:
        for i in range(count):
            sampling = SamplingParams(max_new_tokens=1, seed=i * 7919 + 1, **params)
            engine.add(GenerationRequest(str(i), prompt, sampling))
        return [o.output_ids[0] for o in drain(engine).values()]

    with torch.no_grad():
        logits = load_reference(checkpoint)(torch.tensor([prompt])).logits[0, -1].float()
    expected = torch.softmax(logits / 1.3, -1)
    seen = torch.bincount(torch.tensor(draw(temperature=1.3)), minlength=logits.numel())
    likely = expected * count >= 5
    chi2 = float((((seen - count * expected) ** 2) / (count * expected))[likely].sum())
    order = torch.argsort(logits, descending=True)
    probabilities = torch.softmax(logits[order[:5]] / 1.0, -1)
    nucleus = int((probabilities.cumsum(0) - probabilities < 0.6).sum())
    return {
        "chi2": chi2,
        "cells": int(likely.sum()),
        "top-k and top-p": set(draw(top_k=5, top_p=0.6)) <= set(order[:nucleus].tolist()),
        "top-k": set(draw(top_k=5)) <= set(order[:5].tolist()),
        "top_p 0": set(draw(top_p=0.0)) == {int(order[0])},
    }


@pytest.mark.e2e
def test_sampling_follows_the_distribution(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_distribution_case, str(checkpoints["llama"]), 1500)
    # The bound is the 99.99% quantile of chi-square with n bins, in the Wilson-Hilferty approximation.
    n = result["cells"]
    assert result["chi2"] < n * (1 - 2 / (9 * n) + 3.72 * (2 / (9 * n)) ** 0.5) ** 3
    assert result["top-k and top-p"]
    assert result["top-k"]
    assert result["top_p 0"]


@pytest.mark.parametrize("vocab_size", [4, 64, 32000, 262144])
def test_rounding_cannot_change_what_the_start_checks_top_k_and_top_p_keep(vocab_size):
    from megatron_rollout.engine.start_check import TRUNCATED_REQUESTS, kept_by_torch, ranked_logits

    for logits, params in zip(ranked_logits(len(TRUNCATED_REQUESTS), vocab_size), TRUNCATED_REQUESTS, strict=True):
        assert torch.equal(logits.bfloat16().float(), logits)
        kept = kept_by_torch(logits, params)
        assert kept.all() or logits[kept].min() > logits[~kept].max()
        for shift in (-0.01, 0.01) if params.top_p < 1 else ():
            assert torch.equal(kept_by_torch(logits, replace(params, top_p=params.top_p + shift)), kept)
