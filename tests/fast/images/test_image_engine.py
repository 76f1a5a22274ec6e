"""The engine's logprobs for prompts with images equal transformers'."""

import pytest
from image_scenarios import disturbed_rollout
from megatron_ranks import build_rank
from tiny_vlms import make_vlm


def _rollout(rank, world, checkpoint, layout):
    options = dict(max_sequence_length=256, max_tokens=36, block_size_tokens=16, async_scheduling=True)
    return disturbed_rollout(build_rank(checkpoint, **layout, **options))


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("qwen3_5", {}),
        ("qwen3_5_moe", {}),
        ("qwen3_5", dict(speculative_algorithm="ngram", speculative_adaptive=False)),
        ("qwen3_vl_moe", {}),
        ("qwen3_vl", dict(tp=2, sequence_parallel=True)),
        ("qwen3_vl", dict(pp=2)),
    ],
    ids=str,
)
def test_images_survive_chunking_preemption_abort_and_sleep(request, tmp_path, kind, layout):
    pool = request.getfixturevalue("two_ranks" if layout else "one_rank")
    difference = max(pool.run(_rollout, make_vlm(kind, tmp_path), layout))
    print(f"largest logprob difference: {difference:.1e}")
    assert difference < 1e-4
