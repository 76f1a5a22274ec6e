"""What sleeping frees on the GPU, and what it keeps on the host."""

import pytest
import torch
from engine_support import generate, greedy, prompts
from sizes import sized

from benchmarks.shapes import write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.types import RolloutSpec

SLACK = sized(2**27, 2**20)  # The step inputs and the results of a step are pinned too.


def pinned():
    return torch.cuda.host_memory_stats()["allocated_bytes.current"]


@pytest.mark.parametrize("discard", [False, True])
def test_no_pinned_copy_outlasts_a_sleep(world, tmp_path, discard):
    from megatron_rollout.rank.rollout_rank import RolloutRank

    config = EngineConfig(
        max_sequence_length=512,
        max_requests=8,
        max_tokens=512,
        buffer_size_gb=2.0,
        num_cuda_graphs=2,
        kv_cache_management_mode="offload",
        attention_backend="triton",
    )
    path = str(write_config("0.5b", tmp_path))
    rank = RolloutRank(RolloutSpec(path, config, load_weights=False, releasable_weights=True, discard_weights=discard))
    rank.do_randomize_weights(0)
    weights = sum(parameter.nbytes for parameter in rank.model.parameters())
    expected = [output.output_ids for output in generate(rank, prompts(4, 8000), greedy(8))]
    torch._C._host_emptyCache()
    before = pinned()
    rank.do_release_memory()
    assert not rank.engine.runner.cache.resident and not rank._memory.resident
    assert pinned() - before == pytest.approx(0 if discard else weights, abs=SLACK)
    rank.do_resume_memory()
    assert pinned() - before < SLACK
    assert rank.has_weights != discard
    if discard:
        rank.do_randomize_weights(1)
    assert [output.output_ids for output in generate(rank, prompts(4, 8000), greedy(8))] == expected
