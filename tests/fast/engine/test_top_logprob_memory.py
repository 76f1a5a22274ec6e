"""Packed top logprobs are right with speculative decoding, and all requests' together stay within their limit."""

import pytest
import torch
from megatron_ranks import build_rank, drain
from tiny_models import load_reference

from megatron_rollout.types import GenerationRequest, SamplingParams, unpacked_top

pytestmark = pytest.mark.e2e
LIMIT = 40_000


def _requests(counts, **options):
    sampling = dict(max_new_tokens=40, ignore_eos=True, temperature=0.3, pack_top_logprobs=True, **options)
    return [
        GenerationRequest(str(i), (3, 4, 5 + i % 2), SamplingParams(top_logprobs=count, seed=i % 2, **sampling))
        for i, count in enumerate(counts)
    ]


def _with_drafts(rank, world, checkpoint, counts):
    engine = build_rank(
        checkpoint, speculative_algorithm="ngram", speculative_adaptive=False, async_scheduling=True
    ).engine
    for _ in range(2):  # The second round's drafts are the first one's tokens.
        for request in _requests(counts):
            engine.add(request)
        outputs = drain(engine)
    return [outputs[str(i)] for i in range(len(counts))]


@pytest.mark.parametrize("counts", [(32, 32), (0, 32, 5, 32)])
def test_packed_top_logprobs_with_drafts_are_those_of_transformers(one_rank, checkpoints, counts):
    [outputs] = one_rank.run(_with_drafts, str(checkpoints["qwen3"]), counts)
    reference = load_reference(checkpoints["qwen3"])
    for count, output in zip(counts, outputs, strict=True):
        assert output.drafts.accepted > 0
        with torch.no_grad():
            logits = reference(torch.tensor([output.prompt_ids + output.output_ids])).logits[0, 2:-1]
        expected = (logits / 0.3).log_softmax(-1)
        assert len(output.packed_top_logprobs) == 40 * bool(count)
        for row, logprobs in zip(output.packed_top_logprobs, expected, strict=False):
            ids, values = map(list, zip(*unpacked_top(row), strict=True))
            assert values == pytest.approx(logprobs[ids].tolist(), abs=1e-3)
            assert values == pytest.approx(logprobs.topk(count).values.tolist(), abs=1e-3)


def _under_a_limit(rank, world, checkpoint, limit, options):
    engine = build_rank(checkpoint, tp=world, async_scheduling=True, logprob_memory_gb=limit / 2**30).engine
    for request in _requests([0, *[32] * 9], **options):
        engine.add(request)
    outputs, peak, steps = {}, 0, 0
    while engine.has_work:
        outputs |= {output.request_id: output for output in engine.step().finished}
        held = (s.packed_top_logprobs + s.nucleus + s.nucleus_distributions for s in engine._samples.values())
        peak, steps = max(peak, sum(len(row) for rows in held for row in rows)), steps + 1
        if steps == 20:
            outputs |= {output.request_id: output for output in engine.abort(["9"])}
    return outputs, peak


@pytest.mark.parametrize("options", [{}, dict(return_nucleus_distribution=True, top_k=8)])
def test_requests_wait_at_the_limit_and_lose_nothing(two_ranks, checkpoints, options):
    (free, free_peak), _ = two_ranks.run(_under_a_limit, str(checkpoints["qwen3"]), 2**30, options)
    (bound, peak), (follower, _) = two_ranks.run(_under_a_limit, str(checkpoints["qwen3"]), LIMIT, options)
    assert peak <= LIMIT < free_peak / 1.5
    assert not any(output.packed_top_logprobs for output in follower.values())
    assert bound.pop("9").finish_reason == "abort"
    assert options or not bound["0"].preemptions  # A plain request never waits.
    for name, output in bound.items():
        assert (output.output_ids, output.nucleus) == (free[name].output_ids, free[name].nucleus)
        for row, other in zip(output.packed_top_logprobs, free[name].packed_top_logprobs, strict=True):
            values, expected = ([value for _, value in unpacked_top(one)] for one in (row, other))
            assert values == pytest.approx(expected, abs=1e-3)
