"""Attention DP over NCCL: the random scenarios in float32, and CUDA graphs with idle and unequal groups in bfloat16."""

import statistics

import pytest
from drafts import ModelWithHead
from gpu_ranks import GPUS, rank_pool
from group_scenarios import EAGER_KINDS, EVERY_KIND, answers_of_one_rank, grouped_lives, kinds_of, watch_passes
from megatron_ranks import build_rank
from tiny_models import load_reference, logprobs, make_model, random_prompts

from megatron_rollout.types import GenerationRequest, SamplingParams

pytestmark = [pytest.mark.gpus(4), pytest.mark.timeout(600)]
CASES = [("mla", 2), ("mla", 4), ("plain", 2), ("plain", 4)]
NGRAM = dict(speculative_algorithm="ngram", sampling_noise="gumbel")
DRAFTS = {None: {}, "mtp": dict(speculative_algorithm="mtp"), "default": NGRAM | dict(draft_defaults=tuple(NGRAM))}


def _checkpoint(model, directory):
    if model == "mla":
        return str(ModelWithHead("deepseek_v3", directory).path)
    return str(make_model("qwen3_moe", directory, num_key_value_heads=1))


@pytest.mark.parametrize(("model", "groups"), CASES)
def test_four_ranks_equal_one(tmp_path, model, groups):
    checkpoint, options = _checkpoint(model, tmp_path), dict(max_tokens=100, kv_cache_management_mode="offload")
    with rank_pool(1) as pool:
        (answers,) = pool.run(answers_of_one_rank, checkpoint, [1])
    with rank_pool(4) as pool:
        results = pool.run(grouped_lives, checkpoint, answers, options | dict(attention_dp=groups), 2e-4)
    seen, passes = zip(*results, strict=True)
    assert seen[0]["prefix hit"] and seen[0]["abort"] and seen[0]["sleep"]
    assert kinds_of(passes) >= EAGER_KINDS


def _generate(rank, world, checkpoint, groups, drafts):
    """Add a request every third step, and sleep once. The first and the last requests run beside idle groups."""
    sizes = dict(block_size_tokens=64, max_tokens=128, max_requests=8, num_cuda_graphs=4)
    options = dict(dtype="bfloat16", kv_cache_management_mode="offload", **DRAFTS[drafts], **sizes)
    rollout = build_rank(checkpoint, tp=world, attention_dp=groups, releasable_weights=True, **options)
    engine, prompts, outputs = rollout.engine, random_prompts(13), []
    assert bool(engine.config.draft_tokens) == bool(drafts)
    passes = watch_passes(engine) if groups > 1 else []
    for step in range(200):
        if step % 3 == 0 and prompts:
            sampling = SamplingParams(max_new_tokens=24, seed=step)
            engine.add(GenerationRequest(str(step), tuple(prompts.pop()), sampling))
        if step == 20:
            rollout.do_release_memory()
            rollout.do_resume_memory()
        outputs += engine.step().finished
    assert len(outputs) == 13
    return outputs, passes


def _typical_error(outputs, reference):
    """Return the median, because rounding sends a few tokens to other experts."""
    expected = (logprobs(reference, list(one.prompt_ids), list(one.output_ids)) for one in outputs)
    pairs = (
        pair for one, exact in zip(outputs, expected, strict=True) for pair in zip(one.logprobs, exact, strict=True)
    )
    return statistics.median(abs(found - exact) for found, exact in pairs)


@pytest.mark.parametrize(
    ("model", "groups", "drafts"), [*((*case, None) for case in CASES), ("mla", 2, "mtp"), ("plain", 2, "default")]
)
def test_graphs_are_as_accurate_as_without_groups(tmp_path, model, groups, drafts):
    checkpoint = _checkpoint(model, tmp_path)
    with rank_pool(4) as pool:
        (plain, _), *_ = pool.run(_generate, checkpoint, 1, None)
    with rank_pool(4) as pool:
        outputs, passes = zip(*pool.run(_generate, checkpoint, groups, drafts), strict=True)
    assert kinds_of(passes) >= (EVERY_KIND if GPUS else EAGER_KINDS)
    reference = load_reference(checkpoint)
    assert _typical_error(outputs[0], reference) < 1.5 * _typical_error(plain, reference)
