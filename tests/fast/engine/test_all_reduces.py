"""How many all-reduces a step needs."""

from unittest import mock

import pytest
from megatron_ranks import build_rank, drain
from tiny_models import load_reference, logprobs

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = (5, 6, 7, 8, 9)


def _generate(engine):
    engine.add(GenerationRequest("one", PROMPT, SamplingParams(max_new_tokens=4, ignore_eos=True, seed=0)))
    return drain(engine)["one"]


def _counted(rank, world, checkpoint, sequence_parallel):
    from megatron.core.tensor_parallel import mappings

    engine = build_rank(checkpoint, tp=2, sequence_parallel=sequence_parallel).engine
    name = "_reduce_scatter_along_first_dim" if sequence_parallel else "_reduce"
    with mock.patch.object(mappings, name, wraps=getattr(mappings, name)) as reduce:
        output = _generate(engine)
    return output, reduce.call_count / 4, engine.architecture.num_layers


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "sequence_parallel"), [("deepseek_v3", False), ("qwen2_moe", True)])
def test_a_layer_with_a_shared_expert_reduces_twice(two_ranks, checkpoints, family, sequence_parallel):
    (output, per_step, layers), _ = two_ranks.run(_counted, str(checkpoints[family]), sequence_parallel)
    assert per_step == 1 + 2 * layers  # The embedding has the first.
    expected = logprobs(load_reference(checkpoints[family]), PROMPT, list(output.output_ids))
    assert output.logprobs == pytest.approx(expected, abs=1e-4)
