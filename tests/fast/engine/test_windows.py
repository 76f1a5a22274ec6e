"""Layers with a sliding window keep only their window, also through prefix hits, preemptions, drafts and sleep."""

import json
import random
from dataclasses import replace
from unittest import mock

import pytest
from engine_scenarios import gpu_like_engine, live, run_alone
from megatron_ranks import drain
from tiny_models import load_reference, logprobs, make_model, random_prompts

from megatron_rollout.model.hf_config import architecture_from_config, read_architecture
from megatron_rollout.types import GenerationRequest, SamplingParams

BLOCK = 16


@pytest.fixture
def mistral(checkpoints):
    """All its layers have a window that spans up to three blocks."""
    return checkpoints["mistral"]


def test_a_mistral_config_with_layer_types_has_mixed_attention(checkpoints):
    config = json.loads((checkpoints["ministral"] / "config.json").read_text()) | {"model_type": "mistral"}
    assert [layer.window for layer in architecture_from_config(config).attention_layers] == [None, 8]


def _engine(checkpoint, blocks, **options):
    options = dict(block_size_tokens=BLOCK, max_tokens=40, max_sequence_length=256) | options
    engine = gpu_like_engine(checkpoint, blocks, **options)
    assert 0 < engine.size.window_pages < engine.size.blocks
    return engine


def _request(name, prompt, tokens):
    return GenerationRequest(name, tuple(prompt), SamplingParams(max_new_tokens=tokens, seed=len(prompt)))


def _long_sample(rank, world, checkpoint, tp, pp):
    engine = _engine(checkpoint, 8, tp=tp, pp=pp, sequence_parallel=tp > 1)
    [prompt] = random_prompts(1, shortest=130, longest=130)
    request = _request("long", prompt, 40)
    engine.add(replace(request, sampling=replace(request.sampling, prompt_logprobs=True)))
    held = []
    for _ in range(30):
        engine.step()
        held.append(len(engine.context.windows.held()))
    engine.scheduler.preempt(engine.scheduler.resident)
    first = drain(engine)["long"]
    engine.add(_request("turn", first.prompt_ids + first.output_ids, 3))
    keys, _ = next(iter(engine.runner.cache.attention.values()))
    return first, drain(engine)["turn"], max(held), len(keys)


@pytest.mark.parametrize(
    ("tp", "pp"), [(1, 1), pytest.param(2, 1, marks=pytest.mark.e2e), pytest.param(1, 2, marks=pytest.mark.slow)]
)
def test_a_sample_may_be_longer_than_the_cache_of_its_windowed_layers(one_rank, two_ranks, mistral, tp, pp):
    first, turn, held, pages = (one_rank if tp * pp == 1 else two_ranks).run(_long_sample, str(mistral), tp, pp)[0]
    assert held == 3 and pages * BLOCK < 170
    assert turn.cached_tokens == 160
    model = load_reference(mistral)
    for output in (first, turn):
        assert output.logprobs == pytest.approx(logprobs(model, output.prompt_ids, output.output_ids), abs=1e-4)
    scored = logprobs(model, first.prompt_ids[:1], first.prompt_ids[1:])
    assert first.prompt_logprobs[1:] == pytest.approx(scored, abs=1e-4)


def _hits_after_an_eviction(rank, world, checkpoint):
    engine = _engine(checkpoint, 8)
    prompt, *others = random_prompts(6, shortest=100, longest=100)
    outputs = [run_alone(engine, _request("first", prompt, 2))]
    for name, tokens in (*(("other", other) for other in others), ("miss", prompt), ("hit", prompt)):
        engine.add(_request(name, tokens, 2))
        outputs.append(drain(engine)[name])
    return outputs


def test_a_prefix_that_has_lost_its_window_is_computed_and_cached_again(one_rank, mistral):
    [(first, *_, miss, hit)] = one_rank.run(_hits_after_an_eviction, str(mistral))
    assert (miss.cached_tokens, hit.cached_tokens) == (0, 96)
    assert miss.logprobs == pytest.approx(first.logprobs, abs=1e-5) == hit.logprobs


def _reuse(rank, world, checkpoint, first, added, answer):
    """Return the share of their earlier full blocks that eight conversations reuse, and then hits on a shared prefix."""
    engine, rng = _engine(checkpoint, 1000, max_tokens=256, max_sequence_length=8192), random.Random(0)

    def text(length):
        return rng.choices(range(3, 90), k=length)

    def run(prompt, tokens):
        engine.add(GenerationRequest("a", tuple(prompt), SamplingParams(max_new_tokens=tokens, ignore_eos=True)))
        return drain(engine)["a"]

    conversations, reused, earlier = [[] for _ in range(8)], 0, 0
    for length in (first, added, added):
        for tokens in conversations:
            earlier += max(len(tokens) - 1, 0) // BLOCK * BLOCK
            output = run(tokens + text(length), answer)
            tokens[:] = output.prompt_ids + output.output_ids
            reused += output.cached_tokens
    for _ in range(engine.size.window_pages // 2):  # Last windows that nobody continues fill the pool.
        run(text(40), 1)
    system = text(96)
    return reused / earlier, [run(system + text(150), 1).cached_tokens for _ in range(5)]


@pytest.mark.e2e
@pytest.mark.parametrize(
    "lengths", [(200, 30, 2), *(pytest.param(one, marks=pytest.mark.slow) for one in ((90, 150, 1), (100, 20, 50)))]
)
def test_conversations_and_shared_prompts_keep_the_windows_that_they_need(one_rank, tmp_path, lengths):
    checkpoint = make_model("olmo3", tmp_path, sliding_window=32, max_position_embeddings=8192)
    [(share, hits)] = one_rank.run(_reuse, str(checkpoint), *lengths)
    assert share >= 0.9 and hits[2:] == [96] * 3, (share, hits)


def _with_a_soft_cap(rank, world, checkpoint):
    plain = read_architecture(checkpoint)
    capped = replace(plain, attention_layers=tuple(replace(one, soft_cap=1.0) for one in plain.attention_layers))
    with mock.patch("megatron_rollout.rank.rollout_rank.read_architecture", return_value=capped):
        engine = _engine(checkpoint, 8)
    output = run_alone(engine, _request("sampled", range(50), 8))
    scoring = SamplingParams(max_new_tokens=0, prompt_logprobs=True)
    return output, engine.reference_scores(GenerationRequest("scored", output.prompt_ids + output.output_ids, scoring))


def test_generation_and_training_apply_the_same_soft_cap(one_rank, mistral):
    [(output, scored)] = one_rank.run(_with_a_soft_cap, str(mistral))
    assert output.logprobs == pytest.approx(scored["prompt_logprobs"][-8:], abs=1e-4)
    uncapped = logprobs(load_reference(mistral), output.prompt_ids, output.output_ids)
    assert output.logprobs != pytest.approx(uncapped, abs=0.1)


def _random_events(rank, world, checkpoint, seed, options):
    reference = gpu_like_engine(checkpoint, 8, async_scheduling=False)
    assert not reference.size.window_pages
    engine = _engine(checkpoint, 14, **options)
    seen = live(engine, reference, seed, count=12, tolerance=1e-4)
    assert engine.context.windows.available == engine.size.window_pages, "pages have leaked"
    return seen + type(seen)(preemption=engine.counters.preemptions)


_OPTIONS = (
    dict(kv_cache_management_mode="offload", speculative_algorithm="ngram", speculative_adaptive=False),
    dict(kv_cache_management_mode="recompute"),
    dict(kv_cache_management_mode="offload", async_scheduling=False),
    dict(enable_prefix_caching=False),
)


# With seed 0, one token's two best experts differ by 2e-6 in transformers too, so rounding decides their order.
@pytest.mark.e2e
@pytest.mark.parametrize("seed", [8, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_random_events_change_no_sample_and_no_routing(one_rank, checkpoints, mistral, seed):
    checkpoint = mistral if seed // 4 % 2 else checkpoints["gpt_oss"]
    [seen] = one_rank.run(_random_events, str(checkpoint), seed, _OPTIONS[seed % 4])
    assert seen["abort"] and (seen["prefix hit"] or seed % 4 == 3)
