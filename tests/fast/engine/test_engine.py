"""The real engine on the CPU: greedy and sampled output, aborts, versions, limits. One process for all of it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from dist_utils import RankPool
from tiny_models import FAMILIES, MIXTURES, OTHERS

LOGPROB_TOLERANCE = 1e-4


def _greedy_case(rank: int, world: int, checkpoint: str, tp: int, pp: int, sp: bool = False) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain
    from tiny_models import likeliest, load_reference, logprobs, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, tp=tp, pp=pp, sequence_parallel=sp).engine
    prompts = random_prompts(12)
    for i, prompt in enumerate(prompts):
        engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(temperature=0, max_new_tokens=16)))
    scored = SamplingParams(temperature=0.6, max_new_tokens=0, prompt_logprobs=True)
    engine.add(GenerationRequest("scored", tuple(prompts[3]), scored))
    outputs = drain(engine)
    scores = outputs.pop("scored")
    if rank:
        return {"tokens": [outputs[str(i)].output_ids for i in range(len(prompts))]}
    model = load_reference(checkpoint)
    wrong, worst = [], 0.0
    for i, prompt in enumerate(prompts):
        output = outputs[str(i)]
        if len(output.output_ids) != 16 or list(output.output_ids) != likeliest(model, prompt, list(output.output_ids)):
            wrong.append(i)
        expected = logprobs(model, prompt, list(output.output_ids))
        worst = max(worst, *(abs(a - b) for a, b in zip(output.logprobs, expected, strict=True)))
    expected = logprobs(model, prompts[3][:1], prompts[3][1:], 0.6)
    assert scores.prompt_logprobs is not None and scores.prompt_logprobs[0] is None and scores.output_ids == ()
    worst = max(worst, *(abs(a - b) for a, b in zip(scores.prompt_logprobs[1:], expected, strict=True)))
    tokens = [outputs[str(i)].output_ids for i in range(len(prompts))]
    return {"wrong": wrong, "worst": worst, "tokens": tokens, "reasons": {o.finish_reason for o in outputs.values()}}


@pytest.mark.parametrize("family", sorted({*FAMILIES, *MIXTURES, *OTHERS}))
def test_greedy_output_matches_transformers(one_rank: RankPool, checkpoints: dict[str, Path], family: str) -> None:
    (result,) = one_rank.run(_greedy_case, str(checkpoints[family]), 1, 1)
    assert result["wrong"] == []
    assert result["worst"] <= LOGPROB_TOLERANCE
    assert result["reasons"] == {"length"}


@pytest.mark.parametrize(
    ("family", "tp", "pp", "sp"),
    [("llama", 2, 1, False), ("qwen2", 1, 2, False), ("qwen3", 2, 1, True), ("qwen3-tied", 1, 2, False)]
    + [("qwen3_moe", 2, 1, False), ("qwen2_moe", 2, 1, True), ("mixtral", 1, 2, False), ("glm4_moe", 2, 1, True)]
    + [("deepseek_v3", 2, 1, False), ("glm4_moe_lite", 2, 1, True), ("glm4", 2, 1, True)]
    + [("glm4_moe_lite", 1, 2, False), ("glm", 2, 1, True), ("qwen3_5_text-one", 2, 1, False)]
    + [("qwen3_next", 2, 1, True), ("qwen3_5_text", 2, 1, False)],
)
def test_greedy_output_on_two_ranks_matches_transformers(
    two_ranks: RankPool, checkpoints: dict[str, Path], family: str, tp: int, pp: int, sp: bool
) -> None:
    first, second = two_ranks.run(_greedy_case, str(checkpoints[family]), tp, pp, sp)
    assert first["wrong"] == []
    assert first["worst"] <= LOGPROB_TOLERANCE
    assert first["tokens"] == second["tokens"], "the ranks of a cell sample the same tokens"


def _weights_case(rank: int, world: int, checkpoint: str) -> dict[str, str]:
    from refit_ranks import Layout, checksums, rollout_of

    return checksums(rollout_of(checkpoint, Layout(tp=world), load=True))


@pytest.mark.slow
def test_kv_heads_are_replicated_when_tp_exceeds_them(
    one_rank: RankPool, four_ranks: RankPool, checkpoints: dict[str, Path]
) -> None:
    checkpoint = str(checkpoints["qwen2"])  # This model has two KV heads.
    first, *others = four_ranks.run(_greedy_case, checkpoint, 4, 1, True)
    assert first["wrong"] == [] and first["worst"] <= LOGPROB_TOLERANCE
    assert all(other["tokens"] == first["tokens"] for other in others)
    assert four_ranks.run(_weights_case, checkpoint) == 4 * one_rank.run(_weights_case, checkpoint)


def _routing_case(rank: int, world: int, checkpoint: str, tp: int, pp: int, sp: bool) -> dict[str, Any]:
    """Return for each sample whether its routed experts match those of transformers."""
    import torch
    from megatron_ranks import build_rank, drain
    from tiny_models import load_reference, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    options = dict(block_size_tokens=16, kv_cache_management_mode="recompute", enable_prefix_caching=True)
    engine = build_rank(checkpoint, tp=tp, pp=pp, sequence_parallel=sp, return_routed_experts=True, **options).engine
    prompts = [*random_prompts(10), list(range(40)), list(range(40))]  # The last two share KV blocks.

    def add(name: str, prompt: list[int], **sampling: Any) -> None:
        engine.add(GenerationRequest(name, tuple(prompt), SamplingParams(temperature=0, **sampling)))

    for i, prompt in enumerate(prompts):
        add(str(i), prompt, max_new_tokens=4 + 2 * i)  # Some requests allocate blocks while others free theirs.
    outputs = drain(engine)
    ends = outputs["9"].output_ids[6]
    add("stopped", prompts[9], max_new_tokens=20, stop_token_ids=(ends,))
    add("suspended", prompts[10], max_new_tokens=20)
    add("aborted", prompts[3], max_new_tokens=60)
    for _ in range(10):
        outputs |= {output.request_id: output for output in engine.step().finished}
    engine.suspend()
    engine.resume()
    engine.step()
    outputs["aborted"] = engine.abort(["aborted"])[0]
    add("unborn", prompts[0])
    result: dict[str, Any] = {"unborn": engine.abort(["unborn"])[0].routed_experts is None}
    outputs |= drain(engine)

    model = load_reference(checkpoint)
    config = model.config
    for name, output in outputs.items():
        ids = [*output.prompt_ids, *output.output_ids][:-1]
        noted = torch.frombuffer(bytearray(output.routed_experts), dtype=torch.int32)
        noted = noted.view(len(ids), config.num_hidden_layers, config.num_experts_per_tok).long()
        with torch.no_grad():
            logits = model(torch.tensor([ids]), output_router_logits=True).router_logits
        dense = config.num_hidden_layers - len(logits)
        chosen = torch.stack([x.topk(config.num_experts_per_tok).indices for x in logits], 1)
        same = torch.equal(noted[:, dense:].sort().values, chosen.sort().values)
        result[name] = same and not noted[:, :dense].any()
    return result


@pytest.mark.parametrize(
    ("family", "tp", "pp", "sp"),
    # In the last case, one pipeline stage has only dense layers.
    [("qwen3_moe", 1, 1, False), ("qwen3_moe", 2, 1, True), ("qwen2_moe", 1, 2, False)],
)
def test_outputs_include_the_moe_routing(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], family: str, tp: int, pp: int, sp: bool
) -> None:
    pool = one_rank if tp * pp == 1 else two_ranks
    for result in pool.run(_routing_case, str(checkpoints[family]), tp, pp, sp):
        assert len(result) == 16 and all(result.values()), result


def _sampling_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain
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
    engine.tokenizer = SimpleNamespace(decode=lambda ids: " ".join(map(str, ids)))
    long = run(request(3, max_new_tokens=60))["s3"].output_ids
    stopped = run(request(3, max_new_tokens=60, stop=(" ".join(map(str, long[2:46])),)))["s3"]
    result["long stop string"] = (stopped.output_ids == long[:46], stopped.finish_reason)
    engine.tokenizer = None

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

    from megatron_rollout.engine.sampling import _MASK, _MIX, signed_seed, uniform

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

    from megatron_rollout.engine.sampling import RequestSampler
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
        sampler.register(0, SamplingParams(temperature=0.6), seed=1, drawn=0)
        context = type("Batch", (), dict(request_ids=torch.tensor([0]), paused_request_count=0, total_request_count=1))
        expected = torch.log_softmax(logits if raw else logits / 0.6, -1)
        result[f"three logits, raw={raw}"] = float((sampler.log_probs_kernel(logits, context) - expected).abs().max())
    return result


def test_logprobs_match_a_recomputation_in_one_forward(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_convention_case, str(checkpoints["qwen3"]))
    assert result["three logits, raw=False"] <= 1e-6
    assert result["three logits, raw=True"] <= 1e-6
    assert result["processed_logprobs"] <= 1e-5, "24 tokens through other matrix shapes"
    assert result["raw_logprobs"] <= 1e-5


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


def test_sampling_follows_the_distribution(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_distribution_case, str(checkpoints["llama"]), 1500)
    # The bound is the 99.99% quantile of chi-square with n bins, in the Wilson-Hilferty approximation.
    n = result["cells"]
    assert result["chi2"] < n * (1 - 2 / (9 * n) + 3.72 * (2 / (9 * n)) ** 0.5) ** 3
    assert result["top-k and top-p"]
    assert result["top-k"]
    assert result["top_p 0"]


def _limits_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine
    refused = {}
    for name, prompt in {"empty": (), "long": (1,) * 129, "unknown token": (1, 500)}.items():
        try:
            engine.check(GenerationRequest(name, prompt))
        except ValueError as error:
            refused[name] = str(error)
    try:
        engine.check(GenerationRequest("alternatives", (1,), SamplingParams(top_logprobs=1000)))
    except ValueError as error:
        refused["alternatives"] = str(error)
    engine.add(GenerationRequest("full", (1,) * 128, SamplingParams(max_new_tokens=9)))
    engine.add(GenerationRequest("none", (1, 2), SamplingParams(max_new_tokens=0)))
    outputs = drain(engine)
    return {
        "refused": refused,
        "full": (len(outputs["full"].output_ids), outputs["full"].finish_reason == "length"),
        "none": (outputs["none"].output_ids, outputs["none"].finish_reason),
    }


def test_limits_and_invalid_requests(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_limits_case, str(checkpoints["qwen2"]))
    assert "empty" in result["refused"]["empty"]
    assert "129" in result["refused"]["long"] and "128" in result["refused"]["long"]
    assert "500" in result["refused"]["unknown token"] and "128" in result["refused"]["unknown token"]
    assert "1000" in result["refused"]["alternatives"] and "128" in result["refused"]["alternatives"]
    assert result["full"] == (1, True)
    assert result["none"] == ((), "length")


def _penalties_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from collections import Counter

    from megatron_ranks import build_rank, drain
    from tiny_models import greedy, load_reference, logprobs, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine
    model, prompts, wrong = load_reference(checkpoint), random_prompts(6), []

    def add(name: str, prompt: list[int], **params: Any) -> None:
        engine.add(
            GenerationRequest(name, tuple(prompt), SamplingParams(**dict(temperature=0, max_new_tokens=24) | params))
        )

    def expected(
        prompt: list[int], output: list[int], repetition: float = 1, frequency: float = 0, presence: float = 0
    ) -> list[int]:
        """Return the greedy token at each position of `output`, with penalties for the preceding tokens."""
        import torch

        with torch.no_grad():
            scores = model(torch.tensor([[*prompt, *output]])).logits[0, len(prompt) - 1 : -1]
        for place, logits in enumerate(scores):
            for token, count in Counter(output[:place]).items():
                penalised = logits[token] / repetition if logits[token] > 0 else logits[token] * repetition
                logits[token] = penalised - frequency * count - presence
        return scores.argmax(-1).tolist()

    kinds: dict[str, dict[str, float]] = {
        "none": {},
        "repetition": {"repetition": 1.3},
        "frequency": {"frequency": 0.7},
        "presence": {"presence": 2.0},
        "all": {"repetition": 1.1, "frequency": 0.2, "presence": -0.5},
    }
    for i, prompt in enumerate(prompts):
        for kind, strengths in kinds.items():
            add(f"{kind}{i}", prompt, **{f"{name}_penalty": value for name, value in strengths.items()})
    outputs = drain(engine)
    for i, prompt in enumerate(prompts):
        for kind, strengths in kinds.items():
            ids = list(outputs[f"{kind}{i}"].output_ids)
            if len(ids) != 24 or ids != expected(prompt, ids, **strengths):
                wrong.append(f"{kind}{i}")
    output = outputs["all0"]
    scores = logprobs(model, prompts[0], list(output.output_ids))
    first = greedy(model, prompts[0], 24)
    stop = first[3]
    add("short", prompts[0], stop_token_ids=(stop,))
    add("long", prompts[0], stop_token_ids=(stop,), min_new_tokens=10)
    partial = GenerationRequest(
        "resumed", tuple(prompts[0]), SamplingParams(temperature=0, max_new_tokens=24, frequency_penalty=0.7)
    )
    half = outputs["frequency0"]
    engine.add(
        replace(partial, output_ids=half.output_ids[:10], logprobs=half.logprobs[:10], weight_versions=((0, 0),))
    )
    ended = drain(engine)
    return {
        "wrong": wrong,
        "worst": max(abs(a - b) for a, b in zip(output.logprobs, scores, strict=True)),
        "short": len(ended["short"].output_ids) <= 4,
        "long": stop not in ended["long"].output_ids[:10] and len(ended["long"].output_ids) >= 10,
        "resumed": ended["resumed"].output_ids == half.output_ids,
        "left": engine.sampler.penalties._samples,
    }


def test_penalties_change_the_tokens_but_not_their_logprobs(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_penalties_case, str(checkpoints["qwen3"]))
    assert result["wrong"] == []
    assert result["worst"] <= LOGPROB_TOLERANCE
    assert result["short"] and result["long"] and result["resumed"]
    assert result["left"] == {}


def _waiting_case(rank: int, world: int, checkpoint: str) -> list[str]:
    from megatron_ranks import build_rank

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, max_requests=16).engine
    long = SamplingParams(max_new_tokens=30, ignore_eos=True)
    for i in range(40):
        engine.add(GenerationRequest(f"long {i}", (1, 2), long))
    engine.step()
    engine.add(GenerationRequest("short", (1, 2), SamplingParams(max_new_tokens=2, ignore_eos=True)))
    ended: list[str] = []
    while engine.has_work:
        ended.extend(output.request_id for output in engine.step().finished)
    return ended


def test_a_short_request_does_not_wait_for_all_long_ones(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (ended,) = one_rank.run(_waiting_case, str(checkpoints["qwen2"]))
    assert ended.index("short") == 16, "with the second batch of 16, which it leaves first"
    assert sorted(ended[:16]) == sorted(f"long {i}" for i in range(16)) and len(ended) == 41


def _suspended_scoring_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import torch
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine

    def add() -> None:
        for length in (0, 2):
            sampling = SamplingParams(temperature=0, max_new_tokens=length, prompt_logprobs=True)
            engine.add(GenerationRequest(str(length), (3, 1, 4), sampling))

    def scores() -> list[Any]:
        outputs = drain(engine)
        return [outputs[key].prompt_logprobs for key in ("0", "2")]

    add()
    expected = scores()
    norm = engine.model.decoder.final_layernorm.weight
    kept = norm.detach().clone()
    engine.suspend()
    with torch.no_grad():
        norm.zero_()  # Simulate a partly applied weight update.
        engine.add(GenerationRequest("given up", (1, 2), SamplingParams(prompt_logprobs=True)))
        given_up = engine.abort(["given up"])[0].prompt_logprobs
        add()
        norm.copy_(kept)
    engine.resume()
    return {"same": scores() == expected, "given up": given_up}


def test_prompt_scoring_waits_until_the_engine_resumes(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_suspended_scoring_case, str(checkpoints["llama"]))
    assert result == {"same": True, "given up": None}


def _full_disk_case(rank: int, world: int, checkpoint: str, directory: str) -> list[str]:
    from unittest import mock

    from megatron_ranks import build_rank

    from megatron_rollout.model import weights as module

    rollout = build_rank(checkpoint, pp=2)
    said = []

    def save(target: str) -> None:
        try:
            module.save_hf(rollout, target, source=checkpoint)
            said.append("saved")
        except (OSError, RuntimeError, ValueError) as error:
            said.append(f"{type(error).__name__}: {error}")

    with mock.patch.object(module, "save_file", side_effect=OSError("no space left") if rank else None):
        save(directory)
    save(checkpoint)  # This directory is neither empty nor written by `save_hf`.
    save(directory)
    return said


def test_checkpoint_write_error_reaches_all_ranks(
    two_ranks: RankPool, checkpoints: dict[str, Path], tmp_path: Path
) -> None:
    first, second = two_ranks.run(_full_disk_case, str(checkpoints["llama"]), str(tmp_path / "saved"))
    other = "OtherRankFailed: another rank of the cell failed: "
    assert first[0] == other + "OSError: no space left" and second[0] == "OSError: no space left"
    assert first[1].startswith("ValueError: ") and second[1] == other + first[1]
    assert first[2] == second[2] == "saved" and (tmp_path / "saved" / "model.safetensors.index.json").is_file()


def _ends(rank: int, world: int, directory: str) -> set[int | str | None]:
    import json

    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    for file in make_checkpoint(directory, characters="ab").glob("*config.json"):
        if file.name != "tokenizer_config.json":
            file.write_text(json.dumps(json.loads(file.read_text()) | {"eos_token_id": 7}))
    engine = build_rank(directory, max_sequence_length=48).engine
    for seed in range(16):
        engine.add(GenerationRequest(str(seed), (3, 4), SamplingParams(max_new_tokens=40, seed=seed)))
    return {output.matched_stop for output in drain(engine).values()}


def test_both_the_tokenizer_eos_and_the_config_eos_end_a_response(one_rank: RankPool, tmp_path: Path) -> None:
    assert one_rank.run(_ends, str(tmp_path)) == [{1, 7}]
