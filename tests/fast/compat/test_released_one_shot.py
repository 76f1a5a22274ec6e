"""The released `OneShotAllReduce` still decides alike on all ranks, and takes only the small messages."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from megatron_ranks import build_rank, drain, use_layout

from megatron_rollout.config import EngineConfig
from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = (5, 6, 7, 8, 9)


def _generate(engine):
    engine.add(GenerationRequest("one", PROMPT, SamplingParams(max_new_tokens=4, ignore_eos=True, seed=0)))
    return drain(engine)["one"]


def _try(rank, group, fault, hidden_size):
    """Check a stand-in for the GPU's all-reduce, which has `fault` on rank 1. Return it and the sizes of its calls."""
    from megatron_rollout.distributed import one_shot as one_shot_module

    calls = []

    def reduce(x):
        calls.append(len(x))
        parts = [torch.empty_like(x) for _ in range(2)]
        dist.all_gather(parts, x, group=group)
        if rank == 1 and fault == "error":
            raise RuntimeError("no peer access")
        factors = {"wrong": 1.01, "last bit": 1 + 2**-23}
        return sum(parts) * (factors.get(fault, 1) if rank == 1 or fault == "wrong" else 1)

    def milliseconds(function, x):
        slow = rank == 1 and len(x) >= {"slow": 1, "slow from 32": 32}.get(fault, 1000)
        return 1.0 if function is not reduce else 2.0 if slow else 0.5

    with mock.patch.multiple(one_shot_module, _connect=lambda *_: reduce, _milliseconds=milliseconds):
        return one_shot_module.OneShotAllReduce(group, hidden_size, torch.float32), calls


def _decisions(rank, world):
    use_layout(tp=2)
    faults = ("", "slow from 32", "slow", "wrong", "last bit", "error")
    return {fault: _try(rank, dist.group.WORLD, fault, 8)[0].limit // 8 for fault in faults}


def test_all_ranks_fall_back_where_one_is_wrong_or_slower(two_ranks):
    expected = {"": 256, "slow from 32": 16, "slow": 0, "wrong": 0, "last bit": 0, "error": 0}
    assert two_ranks.run(_decisions) == [expected, expected]


def _applied(rank, world, checkpoint):
    from megatron_rollout.distributed.one_shot import OneShotAllReduce

    engine = build_rank(checkpoint, tp=2, enable_prefix_caching=False).engine
    assert OneShotAllReduce(engine.groups.tp, 8, torch.float32).limit == 0, "a CPU falls back"
    expected = _generate(engine)
    one_shot, calls = _try(rank, engine.groups.tp, "", engine.architecture.hidden_size)
    one_shot.limit = engine.architecture.hidden_size
    calls.clear()
    with one_shot.applied():
        assert _generate(engine) == expected
    _generate(engine)
    return calls, engine.architecture.num_layers


def test_it_takes_only_the_small_messages(two_ranks, checkpoints):
    (calls, layers), _ = two_ranks.run(_applied, str(checkpoints["qwen3_moe"]))
    assert calls == [1] * 3 * (1 + 2 * layers), "three decode steps, and not the prefill"


def test_its_option_is_accepted_with_a_warning():
    with pytest.warns(DeprecationWarning, match="one_shot_all_reduce"):
        assert EngineConfig(one_shot_all_reduce=True).one_shot_all_reduce
