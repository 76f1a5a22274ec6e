"""`use_cuda_graphs_for_non_decode_steps` decides whether the runner captures steps with prefills."""

import pytest
from megatron_ranks import build_rank


def captures_prefill(rank, world, checkpoint, options):
    runner = build_rank(checkpoint, **options).engine.runner
    runner.forward.captures_prefill = True  # This is its value on a GPU.
    runner.warm_up()
    return runner.forward.captures_prefill


@pytest.mark.parametrize("options, captures", [({}, True), ({"use_cuda_graphs_for_non_decode_steps": False}, False)])
def test_graphs_of_prefills_can_be_turned_off(one_rank, checkpoints, options, captures):
    assert one_rank.run(captures_prefill, str(checkpoints["qwen3"]), options) == [captures]
