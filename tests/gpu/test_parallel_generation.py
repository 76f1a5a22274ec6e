"""Tensor- and pipeline-parallel generation over NCCL matches transformers, also with FP8 weights and MTP drafts."""

import pytest
from drafts import ModelWithHead, Script, head_agreement
from fp8_support import errors, generate, make_checkpoints, reference_logprobs
from gpu_ranks import rank_pool
from megatron_ranks import build_rank
from refit_ranks import Layout, greedy, rollout_of
from tiny_models import load_reference, logprobs, make_model, random_prompts

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


def _generate(rank, world, checkpoint, layout):
    return greedy(rollout_of(checkpoint, layout, load=True, max_requests=4))


@pytest.mark.parametrize("layout", [Layout(tp=2), Layout(pp=2)], ids=str)
def test_logprobs_match_transformers(layout, tmp_path):
    with rank_pool(2) as pool:
        checkpoint = str(make_model("qwen3", tmp_path))
        first, second = pool.run(_generate, checkpoint, layout)
    assert first == second
    model = load_reference(checkpoint)
    for index, prompt in enumerate(random_prompts(4)):
        tokens, found = first[str(index)]
        assert len(tokens) == 8
        assert list(found) == pytest.approx(logprobs(model, prompt, list(tokens)), abs=1e-4)


def _draft(rank, world, model):
    options = dict(speculative_algorithm="mtp", speculative_adaptive=False, max_tokens=24, max_requests=4)
    engine = build_rank(str(model.path), tp=world, **options).engine
    return head_agreement(engine, model, Script(engine, 0.6))


def test_a_sharded_mtp_head_drafts_as_transformers_does(tmp_path):
    with rank_pool(2) as pool:
        assert pool.run(_draft, ModelWithHead("mimo", tmp_path)) == [1.0, 1.0]


def _generate_in_fp8(rank, world, checkpoint):
    sizes = dict(block_size_tokens=64, max_tokens=256, num_cuda_graphs=1)
    return generate(build_rank(checkpoint, tp=world, dtype="bfloat16", fp8_weights="keep", **sizes), 24)


def test_sharded_fp8_weights_are_as_accurate_as_their_quantization(tmp_path):
    directory = make_checkpoints("qwen3", tmp_path, 0)
    with rank_pool(2) as pool:
        first, second = pool.run(_generate_in_fp8, str(directory / "fp8"))
    assert first == second
    exact, quantized = (reference_logprobs(first, directory / "plain", quantize) for quantize in (False, True))
    assert errors(first, directory / "plain").mean() < 2 * (exact - quantized).abs().mean()
