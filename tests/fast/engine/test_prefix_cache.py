"""How many tokens the engine prefills for groups, conversations and preempted requests, with a GPU's settings."""

import random
from unittest import mock

import pytest
from engine_scenarios import gpu_like_engine, run_alone
from megatron_ranks import drain

from megatron_rollout.types import GenerationRequest, SamplingParams


def _request(name, prompt, tokens):
    return GenerationRequest(str(name), tuple(prompt), SamplingParams(max_new_tokens=tokens))


def _text(length, seed=0):
    return random.Random(seed).choices(range(120), k=length)


def _group(rank, world, checkpoint, length, options):
    engine = gpu_like_engine(checkpoint, 128, **options)
    for i in range(8):
        engine.add(_request(i, _text(length), 2))
    cached = sum(output.cached_tokens for output in drain(engine).values())
    return engine.context.lifetime_prefill_token_count, cached


@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_text"])
@pytest.mark.parametrize("length", [200, 256, 600])
def test_a_group_prefills_its_prompt_once(one_rank, checkpoints, family, length):
    [(prefilled, cached)] = one_rank.run(_group, str(checkpoints[family]), length, {})
    assert length + 7 <= prefilled <= length + 7 * 64
    assert prefilled + cached == 8 * length


@pytest.mark.parametrize("options", [{"enable_prefix_caching": False}, {"deterministic": True}])
def test_nothing_is_shared_when_the_prefix_cache_is_off(one_rank, checkpoints, options):
    assert one_rank.run(_group, str(checkpoints["qwen3"]), 200, options) == [(1600, 0)]


def _conversation(rank, world, checkpoint):
    engine, history = gpu_like_engine(checkpoint, 128), _text(600)
    for turn in range(4):
        engine.add(_request(turn, history, 130))
        history += [*drain(engine)[str(turn)].output_ids, *_text(50, turn + 1)]
    return engine.context.lifetime_prefill_token_count


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_text"])
def test_a_conversation_prefills_only_what_each_turn_adds(one_rank, checkpoints, family):
    (prefilled,) = one_rank.run(_conversation, str(checkpoints[family]))
    ideal = 600 + 3 * 51
    assert ideal <= prefilled <= ideal + 3 * 64


def _overflow(rank, world, checkpoint, prefix_cache):
    """Run a long-tailed rollout, scaled down 64 times, whose lengths the scheduler cannot know."""
    rng = random.Random(0)
    left = {str(i): min(128, int(64 * rng.lognormvariate(0, 0.6))) for i in range(64)}
    generated, prompts = sum(left.values()), 64 * 3
    options = dict(block_size_tokens=4, max_requests=64, enable_prefix_caching=prefix_cache)
    engine = gpu_like_engine(checkpoint, (generated + prompts) // 4 // 4, **options)
    for name in left:
        engine.add(_request(name, _text(3, int(name) // 8), 128), streams=True)
    with mock.patch("megatron_rollout.engine.engine._DELTAS_PER_STEP", 1000):  # Each delta then has one token.
        while engine.has_work:
            for delta in engine.step().deltas:
                left[delta.request_id] -= 1
                engine.abort([delta.request_id] * (not left[delta.request_id]))
    assert engine.counters.generated_tokens == generated
    return (engine.context.lifetime_prefill_token_count - prompts) / generated, engine.counters.preemptions


@pytest.mark.e2e
@pytest.mark.parametrize("prefix_cache", [True, False])
def test_preemption_recomputes_little_at_four_times_the_cache_size(one_rank, checkpoints, prefix_cache):
    [(recomputed, preemptions)] = one_rank.run(_overflow, str(checkpoints["qwen3"]), prefix_cache)
    print(f"{recomputed:.3f} tokens recomputed per token generated, {preemptions} preemptions")
    assert preemptions > 0 and recomputed <= 0.2


def _update_in_place(rank, world, checkpoint, steps):
    engine = gpu_like_engine(checkpoint, 32, max_tokens=70)
    engine.add(_request("old", _text(190), 70))
    for _ in range(steps):
        engine.step()
    engine.suspend(keep_memory=True)
    engine.model.embedding.word_embeddings.weight.data.neg_()
    engine.drop_prefix_cache()
    engine.resume()
    follower = _request("new", [*_text(190), *drain(engine)["old"].output_ids], 4)
    engine.add(follower)
    return drain(engine)["new"], run_alone(engine, follower)


@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_text"])
@pytest.mark.parametrize("steps", [1, 5], ids=["during the prefill", "while decoding"])
def test_a_request_that_spans_an_update_leaves_nothing_in_the_cache(one_rank, checkpoints, family, steps):
    [(after, alone)] = one_rank.run(_update_in_place, str(checkpoints[family]), steps)
    assert after.cached_tokens == 0 and after == alone
