"""A sleeping rank keeps a host copy of its weights, unless it was told that a full update follows every wake."""

from dataclasses import replace

import pytest
import torch
from drafts import ModelWithHead
from megatron_ranks import drain, use_layout
from safetensors.torch import load_file

from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.types import GenerationRequest, SamplingParams


def _rank(checkpoint, tp, discard=False):
    from megatron_rollout.rank.rollout_rank import RolloutRank

    use_layout(tp)
    flags = f"--tp {tp} --enable-memory-saver --rollout-kv-cache-gb 0.01 --speculative-algorithm EAGLE"
    spec = make_spec(parse(["--model-path", checkpoint, *flags.split()]))
    return RolloutRank(replace(spec, discard_weights=discard, engine=replace(spec.engine, speculative_adaptive=False)))


def _start(rollout):
    sampling = SamplingParams(max_new_tokens=12, ignore_eos=True, seed=1)
    rollout.engine.add(GenerationRequest("one", (1, 2, 3), sampling))
    rollout.engine.step()


def _sleep(rollout):
    """Sleep with a running request, wake, and return the bytes that the host held."""
    _start(rollout)
    rollout.do_release_memory()
    assert not rollout.engine.runner.cache.resident, "a server frees its KV cache by default"
    held = sum(piece.nbytes for pieces in rollout._memory._host for piece in pieces)
    rollout.do_resume_memory(("weights",))
    return held


def _bytes(module):
    return sum(parameter.nbytes for parameter in module.parameters())


def _cycles(rank, world, checkpoint):
    keeping = _rank(checkpoint, world)
    _start(keeping)
    expected = drain(keeping.engine)["one"].output_ids
    assert _sleep(keeping) == _bytes(keeping.model) + _bytes(keeping.mtp)
    keeping.do_resume_memory()
    assert drain(keeping.engine)["one"].output_ids == expected

    rollout = _rank(checkpoint, world, discard=True)
    head = [parameter.clone() for parameter in rollout.mtp.parameters()]
    stored = load_file(f"{checkpoint}/model.safetensors")
    *first, last = [(name, stored[name]) for name in rollout.loader.expected]
    for version in (None, 1, 1):
        assert _sleep(rollout) == _bytes(rollout.mtp)
        rollout.do_resume_memory()
        assert rollout.engine.suspended and "discarded" in rollout.updates.lacking
        with pytest.raises(ValueError, match="discarded"):
            rollout.do_offer_weights()
        for parameter in rollout.model.parameters():
            parameter.data.fill_(torch.nan)
        rollout._update(lambda: first, version)
        assert rollout.engine.suspended and last[0] in rollout.updates.lacking
        rollout._update(lambda: [last], version)
        assert not rollout.engine.suspended
        assert drain(rollout.engine)["one"].output_ids == expected
        assert all(map(torch.equal, head, rollout.mtp.parameters()))
    return True


@pytest.mark.e2e
def test_discarded_weights_take_no_host_memory_and_need_every_tensor(two_ranks, tmp_path):
    assert two_ranks.run(_cycles, str(ModelWithHead("mimo", tmp_path).path)) == [True, True]
