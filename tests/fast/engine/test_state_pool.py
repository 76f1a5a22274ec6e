"""Running requests and snapshots share one pool of recurrent states."""

import random

import pytest
from engine_scenarios import BLOCK, _check, gpu_like_engine, run_alone, watch_states
from megatron_ranks import drain

from megatron_rollout.types import GenerationRequest, SamplingParams


def _request(name, prompt):
    return GenerationRequest(str(name), prompt, SamplingParams(max_new_tokens=2, seed=0))


def _text(seed, length):
    return tuple(random.Random(seed).choices(range(120), k=length))


def _second_turns(rank, world, checkpoint):
    engine = gpu_like_engine(checkpoint, 40, snapshots=0, max_requests=13)
    assert engine.size.snapshots == 0

    def turn(prompt):
        engine.add(_request("turn", prompt))
        return drain(engine)["turn"]

    firsts = [turn(_text(number, BLOCK + 20)) for number in range(12)]
    return [turn(one.prompt_ids + one.output_ids + _text(99, 20)).cached_tokens for one in firsts]


def test_the_slots_of_an_idle_batch_keep_the_conversations(one_rank, checkpoints):
    assert one_rank.run(_second_turns, str(checkpoints["nemotron_h-dense"])) == [[BLOCK] * 12]


def _burst(rank, world, checkpoint):
    engine, reference = (gpu_like_engine(checkpoint, 40, snapshots=0, max_requests=3) for _ in range(2))
    seen = watch_states(engine)
    stems = [_text(number, BLOCK) for number in range(2)]
    for stem in stems:
        engine.add(_request("first", (*stem, 1)))
        drain(engine)
    requests = [_request(number, stems[number % 2] + _text(number + 2, 5)) for number in range(4)]
    for request in requests:
        engine.add(request)
    outputs = drain(engine)
    for request in requests:
        _check(engine, request, outputs[request.request_id], run_alone(reference, request), 1e-4)
    return +seen, [outputs[request.request_id].cached_tokens for request in requests]


@pytest.mark.parametrize("family", ["nemotron_h-dense", "qwen3_5_text"])
def test_a_burst_gets_the_slots_of_the_snapshots_that_it_starts_from(one_rank, checkpoints, family):
    """The first request takes the free slot, and the second its snapshot's. The third waits for the first to read."""
    [(seen, cached)] = one_rank.run(_burst, str(checkpoints[family]))
    assert set(seen) == {"arrival at a full pool", "snapshot taken over", "wait for a slot"}
    assert cached[:3] == [BLOCK] * 3
