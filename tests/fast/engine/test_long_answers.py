"""A group of long answers that overflows the KV cache has the logprobs that transformers computes."""

import random

import pytest
from dist_utils import RankPool
from engine_scenarios import BLOCK, gpu_like_engine
from megatron_ranks import drain
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(random.Random(0).choices(range(120), k=1000))
LENGTHS = (8192, 4096, 3000, 3000, 2048, 2048, 700, 100)
CACHED_TOKENS = 10_240
LIMIT_S = 1500


def _generate(rank, world, checkpoint, algorithm):
    engine = gpu_like_engine(checkpoint, CACHED_TOKENS // BLOCK, speculative_algorithm=algorithm)
    free = engine.context.kv_block_allocator.pool_avail
    for seed, length in enumerate(LENGTHS):
        engine.add(GenerationRequest(str(seed), PROMPT, SamplingParams(max_new_tokens=length, seed=seed)))
    outputs = drain(engine, limit=sum(LENGTHS))
    engine.drop_prefix_cache()
    assert engine.context.kv_block_allocator.pool_avail == free, "blocks have leaked"
    return [outputs[str(seed)] for seed in range(len(LENGTHS))], engine.counters.preemptions


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S + 300)
@pytest.mark.parametrize(
    ("family", "algorithm"), [("qwen3", None), ("deepseek_v3", "ngram"), ("qwen3_5_text", "ngram")]
)
def test_logprobs_of_preempted_long_answers_match_transformers(tmp_path, family, algorithm):
    checkpoint = make_model(family, tmp_path, max_position_embeddings=40960, initializer_range=0.05)
    with RankPool(1, timeout=LIMIT_S) as pool:
        ((outputs, preemptions),) = pool.run(_generate, str(checkpoint), algorithm)
    assert preemptions and tuple(len(output.output_ids) for output in outputs) == LENGTHS
    reference = load_reference(checkpoint)
    for output in outputs:
        assert output.logprobs == pytest.approx(logprobs(reference, PROMPT, list(output.output_ids)), abs=1e-4)
