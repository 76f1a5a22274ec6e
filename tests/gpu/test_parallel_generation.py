"""Tensor- and pipeline-parallel generation over NCCL matches transformers."""

import pytest
from gpu_ranks import rank_pool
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
