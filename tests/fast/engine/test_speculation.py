"""Whatever is drafted, a request gets the tokens, logprobs and experts that it gets without speculative decoding."""

from dataclasses import replace

import pytest
from drafts import Script, speculative_lives
from engine_scenarios import BLOCK, gpu_like_engine, run_alone
from megatron_ranks import build_rank, drain

from megatron_rollout.types import GenerationRequest, SamplingParams

NGRAM = dict(speculative_algorithm="ngram", speculative_adaptive=False, async_scheduling=True)
CASES = [
    ("qwen3", dict(max_tokens=BLOCK, kv_cache_management_mode="recompute", async_scheduling=False)),
    ("deepseek_v3", dict(max_tokens=BLOCK - 1, speculative_num_steps=5)),
    ("qwen3_next", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)),
]
MAMBA = "nemotron_h", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)


def _lives(rank, world, checkpoint, seeds, options, shared):
    return speculative_lives(checkpoint, seeds, options, **shared)


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "options"), [*CASES, pytest.param(*MAMBA, marks=pytest.mark.slow)])
def test_right_wrong_and_random_drafts_change_no_sample(one_rank, checkpoints, family, options):
    noise = {"sampling_noise": "gumbel"} if family == "qwen3" else {}
    (seen,) = one_rank.run(_lives, str(checkpoints[family]), range(3), options, noise)
    assert set(seen) >= {"stop", "length", "abort", "prefix hit", "preemption", "retract", "update", "sleep"}


@pytest.mark.slow
@pytest.mark.parametrize("layout", [dict(tp=2, sequence_parallel=True), dict(pp=2)])
@pytest.mark.parametrize(("family", "options"), [*CASES[1:], MAMBA])
def test_two_ranks_verify_in_lockstep(two_ranks, checkpoints, family, options, layout):
    first, second = two_ranks.run(_lives, str(checkpoints[family]), [0], options, layout)
    assert first == second and first["prefix hit"]


def _sampling_options(rank, world, checkpoint):
    reference, engine = build_rank(checkpoint).engine, build_rank(checkpoint, **NGRAM).engine
    script = Script(engine, 0.8)
    for number, options in enumerate((
        dict(min_new_tokens=11, stop_token_ids=tuple(range(100))),
        dict(repetition_penalty=1.5, presence_penalty=-2.0, frequency_penalty=0.7),
        dict(top_k=4, return_nucleus=True),
        dict(max_new_tokens=500),  # This one ends with the context.
    )):  # fmt: skip
        engine.add(
            request := GenerationRequest(str(number), (1, 2, 3), SamplingParams(**{"max_new_tokens": 40} | options))
        )
        script.answers[str(number)] = run_alone(reference, request)
    outputs = drain(engine)
    return [(outputs[name], expected) for name, expected in script.answers.items()]


@pytest.mark.e2e
def test_penalties_limits_and_nuclei_see_the_accepted_drafts(one_rank, checkpoints):
    for found, expected in one_rank.run(_sampling_options, str(checkpoints["qwen3"]))[0]:
        assert found.drafts.accepted and found.nucleus_logprobs == pytest.approx(expected.nucleus_logprobs, abs=1e-4)
        assert replace(found, logprobs=expected.logprobs, nucleus_logprobs=expected.nucleus_logprobs) == expected


def _whole_cache(rank, world, checkpoint):
    engine = gpu_like_engine(checkpoint, 1, **NGRAM)
    request = GenerationRequest("a", (1,) * (engine.max_request_tokens - 20), SamplingParams(max_new_tokens=20))
    with pytest.raises(ValueError, match=f"is {engine.max_request_tokens} tokens, but .* is 20; .*KV cache"):
        engine.check(replace(request, prompt_ids=(0, *request.prompt_ids)))
    engine.check(request)
    answer = run_alone(engine, request)
    Script(engine, 1.0, vary=False).answers["a"] = answer
    engine.add(request)
    for _ in range(3):
        engine.step()
    engine.set_version(1)
    return answer, drain(engine)["a"]


def test_a_request_may_fill_the_cache_and_each_token_has_the_version_of_its_step(one_rank, checkpoints):
    ((expected, found),) = one_rank.run(_whole_cache, str(checkpoints["qwen3"]))
    assert found.output_ids == expected.output_ids and found.weight_versions == ((0, 0), (1 + 2 * 4, 1))


def _next_turns(rank, world, checkpoint):
    reference, engine = build_rank(checkpoint).engine, build_rank(checkpoint, **NGRAM).engine
    script, hits = Script(engine, 0.8), {}
    first = GenerationRequest("a", tuple(range(13)), SamplingParams(max_new_tokens=30))
    script.answers["a"] = run_alone(reference, first)
    for length in range(2, 26):
        answer = run_alone(engine, replace(first, sampling=SamplingParams(max_new_tokens=length)))
        turn = GenerationRequest("b", (*first.prompt_ids, *answer.output_ids, 7), SamplingParams(max_new_tokens=1))
        engine.add(turn)
        found = drain(engine)["b"]
        assert found.logprobs == pytest.approx(run_alone(reference, turn).logprobs, abs=1e-4)
        hits[len(first.prompt_ids) + length] = found.cached_tokens
    return hits


@pytest.mark.e2e
def test_a_next_turn_resumes_from_the_right_recurrent_state(one_rank, checkpoints):
    (hits,) = one_rank.run(_next_turns, str(checkpoints["qwen3_5_text"]))
    # The last step adds up to four tokens. A block that they complete has no snapshot, but the block before it keeps one.
    assert all((tokens - 5) // 16 <= hit // 16 <= (tokens - 1) // 16 for tokens, hit in hits.items()), hits


def _repeats(rank, world, checkpoint):
    engine = build_rank(checkpoint, **NGRAM).engine
    request = GenerationRequest("a", (1, 2, 3), SamplingParams(max_new_tokens=41))
    return [run_alone(engine, request).drafts for _ in range(2)]


def test_ngram_drafts_come_from_other_answers_to_the_prompt(one_rank, checkpoints):
    ((first, second),) = one_rank.run(_repeats, str(checkpoints["qwen3"]))
    assert first.tokens_per_step < 1.3 and (second.steps, second.proposed, second.accepted) == (10, 30, 30)
