"""Attention DP gives the tokens, logprobs and routed experts of one rank, from a cache that holds more tokens."""

from collections import Counter
from dataclasses import replace
from unittest import mock

import on_simulated_gpu
import pytest
from drafts import ModelWithHead
from fp8_support import make_checkpoints
from group_scenarios import EAGER_KINDS, AsTheLeader, answers_of_one_rank, grouped_lives, kinds_of
from megatron_ranks import build_rank, drain
from tiny_models import MIXTURES, load_reference, logprobs, make_model, random_prompts
from tiny_vlms import END, PAD, START, Reference, make_vlm, picture

from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.serve.memory import weight_bytes, with_draft_layer
from megatron_rollout.types import GenerationRequest, SamplingParams

pytestmark = pytest.mark.e2e
EVENTS = {"stop", "length", "abort", "prefix hit", "retract", "update", "sleep"}
DRAFTS = dict(speculative_adaptive=False)


@pytest.fixture(scope="module")
def models(checkpoints, tmp_path_factory):
    root = tmp_path_factory.mktemp("groups")
    return {
        "mla": str(ModelWithHead("deepseek_v3", root).path),
        "plain": str(make_model("qwen3_moe", root / "plain", num_key_value_heads=1)),
        "delta": str(checkpoints["qwen3_next"]),
        "mamba": str(checkpoints["nemotron_h"]),
    }


def _check_lives(one_rank, ranks, checkpoint, seeds, options):
    (answers,) = one_rank.run(answers_of_one_rank, checkpoint, seeds)
    seen, passes = zip(*ranks.run(grouped_lives, checkpoint, answers, options), strict=True)
    seen = sum(seen, Counter())
    assert set(seen) >= EVENTS
    assert bool(seen["accepted"]) == ("speculative_algorithm" in options)
    assert kinds_of(passes) >= EAGER_KINDS
    return seen


CASES = [
    ("mla", dict(attention_dp=2, max_tokens=63, kv_cache_management_mode="offload")),
    ("plain", dict(attention_dp=4, max_tokens=129, kv_cache_management_mode="recompute")),
    ("mla", dict(attention_dp=4, max_tokens=100, speculative_algorithm="mtp", **DRAFTS)),
    ("plain", dict(attention_dp=2, max_tokens=100, speculative_algorithm="ngram", **DRAFTS)),
]


@pytest.mark.parametrize(
    ("model", "options"), [CASES[0], *(pytest.param(*case, marks=pytest.mark.slow) for case in CASES[1:])]
)
def test_four_ranks_equal_one(one_rank, four_ranks, models, model, options):
    # Without drafts, it takes more scenarios until four groups decode different numbers of tokens.
    seeds = [1] if options["attention_dp"] == 2 or "speculative_algorithm" in options else [0, 1, 5]
    _check_lives(one_rank, four_ranks, models[model], seeds, options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("delta", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)),
        ("mamba", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)),
        ("mla", dict(max_tokens=65, async_scheduling=False)),
        ("mla", dict(max_tokens=100, speculative_algorithm="mtp", **DRAFTS)),
        ("plain", dict(max_tokens=100, speculative_algorithm="ngram")),
    ],
)
def test_two_groups_equal_one_rank_in_more_scenarios(one_rank, two_ranks, models, model, options):
    seen = _check_lives(one_rank, two_ranks, models[model], [0, 5, 6], options | dict(attention_dp=2))
    assert seen["preemption"]


def _second_turn(rank, world, checkpoint, prompt):
    """One group decodes while the other is idle, whose dummy steps must not advance the snapshot that it has."""
    engine = build_rank(checkpoint, tp=world, attention_dp=2, max_requests=2, max_sequence_length=256).engine
    assert engine.size.snapshots

    def run(group, *prompts):
        for number, tokens in enumerate(prompts):
            sampling = SamplingParams(max_new_tokens=3 + number, ignore_eos=True, seed=0)
            engine.add_to_group(group, GenerationRequest(str(number), tokens, sampling))
        return drain(engine)["0"]

    run(0, (1,), (2,))  # They give their slots back in such an order that the next snapshot gets the pool's last one.
    run(0, prompt)
    run(1, prompt[::-1])
    return run(0, (*prompt, 5, 6))


@pytest.mark.parametrize("model", ["delta", "mamba"])
def test_an_idle_group_leaves_its_recurrent_states_alone(two_ranks, models, model):
    output, _ = two_ranks.run(_second_turn, models[model], tuple(range(1, 34)))
    expected = logprobs(load_reference(models[model]), list(output.prompt_ids), list(output.output_ids))
    assert output.cached_tokens == 32 and output.logprobs == pytest.approx(expected, abs=1e-4)


def _tokens_held(rank, world, checkpoint, groups):
    """Return the capacity, and the most tokens that requests held at once under a load that exceeds it."""
    options = dict(buffer_size_gb=1e-4, max_requests=32, enable_prefix_caching=False)
    engine = build_rank(checkpoint, tp=world, attention_dp=groups, **options).engine
    for number in range(64):
        engine.add(GenerationRequest(str(number), (number + 1,) * 30, SamplingParams(max_new_tokens=2)))
    engine.step()
    _, used, capacity = engine.occupancy
    return capacity, used


@pytest.mark.parametrize("model", ["mla", "plain"])
def test_the_same_memory_holds_more_tokens(four_ranks, models, model):
    (capacity, used), *grouped = (four_ranks.run(_tokens_held, models[model], groups)[0] for groups in (1, 2, 4))
    assert used > capacity * 0.8
    assert grouped == [(2 * capacity, 2 * used), (4 * capacity, 4 * used)]


def _weights_held(rank, world, checkpoint):
    rollout = build_rank(checkpoint, tp=world, attention_dp=2, speculative_algorithm="mtp")
    held = (sum(2 * parameter.numel() for parameter in part.parameters()) for part in (rollout.model, rollout.mtp))
    return *held, rollout.architecture, rollout.spec.engine


def test_the_estimate_of_the_weights_is_that_of_a_rank(four_ranks, models):
    (model, head, architecture, engine), *_ = four_ranks.run(_weights_held, models["mla"])
    assert weight_bytes(architecture, 2, 1) == model
    around_the_layer = 2 * (2 * 64 * 64 + 3 * 64)  # The estimate leaves out the head's projection and three norms.
    assert weight_bytes(with_draft_layer(architecture, engine), 2, 1) == model + head - around_the_layer


def _scores(rank, world, checkpoint, prompts):
    from megatron_rollout.model.layers import expert_exchange

    engine = AsTheLeader(build_rank(checkpoint, tp=world, attention_dp=2).engine)
    for number, prompt in enumerate(prompts):
        sampling = SamplingParams(max_new_tokens=(0, 3, 2)[number % 3], prompt_logprobs=number != 1)
        engine.add(GenerationRequest(str(number), tuple(prompt), sampling))
    with mock.patch.object(expert_exchange, "_GATHERED_TOKENS", 14):
        return drain(engine)


def test_groups_score_prompts_of_different_lengths(four_ranks, models):
    prompts = [*random_prompts(6), [7] * 90]
    outputs, *_ = four_ranks.run(_scores, models["mla"], prompts)
    model = load_reference(models["mla"])
    for number, prompt in enumerate(prompts):
        output = outputs[str(number)]
        assert output.logprobs == pytest.approx(logprobs(model, prompt, list(output.output_ids)), abs=1e-4)
        if number != 1:
            assert output.prompt_logprobs[1:] == pytest.approx(logprobs(model, prompt[:1], prompt[1:]), abs=1e-4)


def _staggered(rank, world, checkpoint, requests, options):
    """Add a request every other step, so that one group decodes while the other is idle or prefills."""
    engine, outputs = build_rank(checkpoint, tp=world, **options).engine, {}
    for request in requests:
        engine.add(request)
        outputs |= {output.request_id: output for _ in range(2) for output in engine.step().finished}
    return outputs | drain(engine)


def _requests(prompts, **options):
    sampling = SamplingParams(max_new_tokens=5, ignore_eos=True, seed=1, **options)
    return [GenerationRequest(str(number), tuple(prompt), sampling) for number, prompt in enumerate(prompts)]


@pytest.mark.slow
@pytest.mark.parametrize("family", [*MIXTURES, "glm_moe_dsa", "gpt_oss", "gemma4_text"])
def test_every_moe_family_gives_the_logprobs_of_transformers(two_ranks, checkpoints, family):
    prompts, model = random_prompts(4), load_reference(checkpoints[family])
    outputs, _ = two_ranks.run(_staggered, str(checkpoints[family]), _requests(prompts), dict(attention_dp=2))
    for number, prompt in enumerate(prompts):
        output = outputs[str(number)]
        assert output.logprobs == pytest.approx(logprobs(model, prompt, list(output.output_ids)), abs=1e-4)


@pytest.mark.slow
def test_fp8_weights_give_the_logprobs_of_one_rank(one_rank, two_ranks, tmp_path):
    checkpoint, requests = str(make_checkpoints("glm4_moe_lite", tmp_path) / "fp8"), _requests(random_prompts(4))
    (expected,) = one_rank.run(_staggered, checkpoint, requests, dict(fp8_weights="keep"))
    found, _ = two_ranks.run(_staggered, checkpoint, requests, dict(fp8_weights="keep", attention_dp=2))
    for name, output in expected.items():
        assert found[name].output_ids == output.output_ids
        assert found[name].logprobs == pytest.approx(output.logprobs, abs=1e-4)


@pytest.mark.slow
def test_images_give_the_logprobs_of_transformers(two_ranks, tmp_path):
    checkpoint, sources = make_vlm("qwen3_vl_moe", tmp_path), [[picture(17, 50)], [], [picture(64, 48)]]
    prompts = [ImageProcessor(checkpoint)([5, 6, *[START, PAD, END, 7] * len(uris)], uris, 128) for uris in sources]
    requests = _requests([ids for ids, _ in prompts], prompt_logprobs=True)
    requests = [replace(request, images=images) for request, (_, images) in zip(requests, prompts, strict=True)]
    outputs, _ = two_ranks.run(_staggered, checkpoint, requests, dict(attention_dp=2))
    for number, uris in enumerate(sources):
        output = outputs[str(number)]
        found = (*output.prompt_logprobs[1:], *output.logprobs)
        assert Reference(checkpoint).difference(output.prompt_ids + output.output_ids, uris, found) < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mla", "plain", "delta"])
def test_the_kernels_take_a_decode_batch_that_is_padded_to_a_prefill(models, name):
    prompts = random_prompts(3, shortest=10, longest=20)
    options = dict(attention_dp=2, attention_backend="triton", max_requests=2, max_tokens=32, block_size_tokens=64)
    outputs, _ = on_simulated_gpu.run_ranks(_staggered, 2, models[name], _requests(prompts), options)
    model = load_reference(models[name])
    for number, prompt in enumerate(prompts):
        output = outputs[str(number)]
        assert output.logprobs == pytest.approx(logprobs(model, prompt, list(output.output_ids)), abs=1e-4)
