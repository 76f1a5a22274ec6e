"""With `--deterministic`, CUDA's indexed write copies a target that is not contiguous. A CPU does not, so we look."""

import pytest
from megatron_ranks import build_rank, drain

from megatron_rollout.types import GenerationRequest, SamplingParams


def _indexed_writes(rank, world, checkpoint, options):
    """Return, for each indexed write into the cache, whether its target and its index are free of gaps."""
    from torch.utils._python_dispatch import TorchDispatchMode

    engine = build_rank(checkpoint, **options).engine
    memory = engine.runner.cache._memory.untyped_storage().data_ptr()
    found = []

    class Writes(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            if "index_put" in operator.__name__ and args[0].untyped_storage().data_ptr() == memory:
                found.append(args[0].is_contiguous() and all(index is not None for index in args[1]))
            return operator(*args, **kwargs or {})

    engine.add(GenerationRequest("r", tuple(range(20)), SamplingParams(max_new_tokens=3)))
    with Writes():
        drain(engine)
    return found


@pytest.mark.parametrize("family", ["qwen3", "glm_moe_dsa", "qwen3_5_text"])
@pytest.mark.parametrize("dtype", ["auto", "fp8_e4m3"])
def test_a_step_writes_into_the_cache_through_contiguous_views(one_rank, checkpoints, family, dtype):
    (found,) = one_rank.run(_indexed_writes, str(checkpoints[family]), dict(kv_cache_dtype=dtype))
    assert set(found) == {True}
