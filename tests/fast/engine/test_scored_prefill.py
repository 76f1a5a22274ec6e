"""Prompt logprobs are an ordinary chunked prefill: within the step's token budget, and with the prefix cache."""

import random

import numpy as np
import pytest
import torch
from group_scenarios import AsTheLeader
from megatron_ranks import build_rank, drain
from tiny_models import load_reference, make_model

from megatron_rollout.types import GenerationRequest, PromptScoring, SamplingParams

BLOCK, BUDGET = 16, 40
#: A family for each kind of attention.
KINDS = {
    "dense": "qwen3",
    "latent": "deepseek_v3",
    "recurrent": "qwen3_5_text",
    "window": "mistral",
    "window and sinks": "gpt_oss",
    "two head sizes": "gemma4_text",
    "sparse": "glm_moe_dsa",
}
LAYOUTS = {"one rank": {}, "tp": dict(tp=2), "tp and sp": dict(tp=2, sequence_parallel=True), "pp": dict(pp=2)}


def _rank(checkpoint, **options):
    sizes = dict(block_size_tokens=BLOCK, max_tokens=BUDGET, max_requests=4, max_sequence_length=512)
    return build_rank(checkpoint, **sizes | dict(async_scheduling=True) | options)


def _request(name, prompt, start=None, tokens=0):
    scoring = PromptScoring(start or 1, top_k=2, token_ids=tuple((token, 5)[: 1 + token % 2] for token in prompt))
    sampling = SamplingParams(
        max_new_tokens=tokens, ignore_eos=True, seed=1, prompt_logprobs=start is not None, prompt_scoring=scoring
    )
    return GenerationRequest(name, tuple(prompt), sampling)


def _run(engine, request):
    engine.add(request)
    return drain(engine)[request.request_id]


def _check(model, output, start):
    tolerance = _tolerance(model)
    ids = torch.tensor(output.prompt_ids + output.output_ids)
    with torch.no_grad():
        exact = model(ids[None]).logits[0, :-1].log_softmax(-1)
    own, length = exact.gather(1, ids[1:, None])[:, 0].tolist(), len(output.prompt_ids)
    assert output.logprobs == pytest.approx(own[length - 1 :], abs=tolerance)
    if start is None:
        assert output.prompt_logprobs is None
        return
    rows = slice(start - 1, length - 1)
    assert output.prompt_logprobs[:start] == (None,) * start
    assert output.prompt_logprobs[start:] == pytest.approx(own[rows], abs=tolerance)
    top = np.frombuffer(output.prompt_top_logprobs, np.float32)
    assert top == pytest.approx(exact[rows].topk(2).values.flatten().numpy(), abs=tolerance)
    pairs = zip(exact[rows], output.prompt_ids[start:], strict=True)
    chosen = [float(row[other]) for row, token in pairs for other in (token, 5)[: 1 + token % 2]]
    assert np.frombuffer(output.prompt_chosen_logprobs, np.float32) == pytest.approx(chosen, abs=tolerance)


def _tolerance(model):
    """With Gated DeltaNet, transformers' own float32 is up to 1e-4 away from its float64 in so many tokens."""
    return 5e-4 if model.config.model_type == "qwen3_5_text" else 1e-4


def _turns(rank, world, checkpoint, options):
    rollout, rng = _rank(checkpoint, **options), random.Random(0)
    engine = AsTheLeader(rollout.engine) if "attention_dp" in options else rollout.engine
    first = _run(engine, _request("first", rng.choices(range(1, 120), k=90), 1, tokens=9))
    history = [*first.prompt_ids, *first.output_ids, *rng.choices(range(1, 120), k=50)]
    hit = _run(engine, _request("hit", history, 99, tokens=3))
    whole = _run(engine, _request("whole", history, 1))
    return first, hit, whole, rollout.do_reference_logprobs(history, 99)["logprobs"]


def _cases():
    for kind in KINDS:
        for layout in LAYOUTS:
            is_quick = (kind, layout) in (("dense", "one rank"), ("recurrent", "one rank"))
            in_ci = layout == "one rank" or (kind, layout) in (("window", "pp"), ("latent", "tp and sp"))
            yield pytest.param(
                kind,
                LAYOUTS[layout],
                id=f"{kind}-{layout}",
                marks=[] if is_quick else [pytest.mark.e2e if in_ci else pytest.mark.slow],
            )
    yield pytest.param("dense", dict(speculative_algorithm="ngram"), id="drafts", marks=pytest.mark.e2e)
    yield pytest.param("latent", dict(tp=2, attention_dp=2), id="attention dp", marks=pytest.mark.e2e)


@pytest.mark.parametrize(("kind", "options"), _cases())
def test_scores_match_transformers_with_and_without_cache_hits(request, checkpoints, kind, options):
    checkpoint = str(checkpoints[KINDS[kind]])
    ranks = request.getfixturevalue("two_ranks" if options.keys() & {"tp", "pp"} else "one_rank")
    first, hit, whole, reference = ranks.run(_turns, checkpoint, options)[0]
    assert (first.cached_tokens, hit.cached_tokens, whole.cached_tokens) == (0, 96, 0)
    assert (whole.finish_reason, whole.output_ids) == ("length", ())
    model = load_reference(checkpoint)
    for output, start in (first, 1), (hit, 99), (whole, 1):
        _check(model, output, start)
    assert reference == pytest.approx(hit.prompt_logprobs[99:], abs=_tolerance(model))


def _mixed_traffic(rank, world, checkpoint, seed):
    """Add, abort and preempt at random. Return the outputs, their starts, and the tokens that each step has embedded."""
    rng = random.Random(seed)
    engine = _rank(checkpoint, async_scheduling=bool(seed % 2)).engine
    stems, steps, outputs, starts = [rng.choices(range(1, 120), k=120) for _ in range(2)], [], [], {}
    engine.model.embedding.register_forward_hook(lambda module, inputs, hidden: steps[-1].append(len(hidden)))
    while len(starts) < 14 or engine.has_work:
        for _ in range(min(rng.choice((0, 0, 1, 4)), 14 - len(starts))):
            prompt = rng.choice(stems)[: rng.randint(0, 120)] + rng.choices(range(1, 120), k=rng.randint(1, 20))
            start = starts[name := str(len(starts))] = rng.choice((None, 1, len(prompt), rng.randint(1, len(prompt))))
            engine.add(_request(name, prompt, start, rng.choice((0, 0, 1, 6))))
        if rng.random() < 0.1:
            engine.scheduler.preempt(rng.sample(resident := engine.scheduler.resident, min(1, len(resident))))
        if rng.random() < 0.05 and starts:
            outputs += engine.abort([rng.choice(list(starts))])
        steps.append([])
        outputs += engine.step().finished
    return outputs, starts, [sum(step) for step in steps]


@pytest.mark.parametrize("seed", [0, 1, pytest.param(2, marks=pytest.mark.slow)])
def test_no_step_computes_more_than_its_token_budget(one_rank, checkpoints, seed):
    checkpoint = str(checkpoints[("qwen3", "qwen3_5_text", "mistral")[seed % 3]])
    [(outputs, starts, steps)] = one_rank.run(_mixed_traffic, checkpoint, seed)
    assert max(steps) == BUDGET
    assert sorted(output.request_id for output in outputs) == sorted(starts)
    model = load_reference(checkpoint)
    for output in outputs:
        if output.finish_reason != "abort" and (len(output.prompt_ids) > 1 or output.output_ids):
            _check(model, output, starts[output.request_id])


def _episode(rank, world, checkpoint, scored):
    """Run twelve turns, which ask for the logprobs of their new tokens as strands-sglang does."""
    engine, rng, ids, embedded = _rank(checkpoint).engine, random.Random(0), [], []
    engine.model.embedding.register_forward_hook(lambda module, inputs, hidden: embedded.append(len(hidden)))
    for turn in range(12):
        start = max(1, len(ids))
        ids += rng.choices(range(1, 120), k=30)
        ids += _run(engine, _request(str(turn), ids, start if scored else None, tokens=3)).output_ids
    return sum(embedded), engine.counters.prefill.tokens, engine.counters.sampled_tokens


def test_scored_turns_compute_as_many_tokens_as_others_and_the_counters_include_them(one_rank, checkpoints):
    [plain], [scored] = (one_rank.run(_episode, str(checkpoints["qwen3"]), scored) for scored in (False, True))
    assert scored[0] <= 1.2 * plain[0]
    for computed, prefilled, sampled in plain, scored:
        assert (sampled, computed) == (36, prefilled + 24)


def _updated_halfway(rank, world, checkpoint, other):
    rollout = _rank(checkpoint)
    rollout.engine.add(_request("one", range(1, 111), 1, tokens=1))
    rollout.engine.step()
    rollout.engine.step()
    rollout.do_pause("in_place")
    rollout.do_update_weights_from_disk(other, weight_version=1)
    rollout.do_resume()
    return drain(rollout.engine)["one"]


def test_an_update_between_two_chunks_scores_the_whole_prompt_again(one_rank, checkpoints, tmp_path):
    other = str(make_model("qwen3", tmp_path, seed=1))
    [output] = one_rank.run(_updated_halfway, str(checkpoints["qwen3"]), other)
    assert output.preemptions == 1
    _check(load_reference(other), output, 1)
