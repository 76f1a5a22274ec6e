"""The host's work per step follows what has changed, and a finished request leaves nothing behind."""

import gc
import itertools
import pickle
import random
from dataclasses import replace

import pytest
from engine_scenarios import BLOCK, gpu_like_engine
from megatron_ranks import drain

from megatron_rollout.types import GenerationRequest, SamplingParams


def _steps(rank, world, checkpoint):
    """Run groups that come and go. Check each step's table, and return what was uploaded and what was shared."""
    engine = gpu_like_engine(checkpoint, 60, max_tokens=3 * BLOCK)
    forward = engine.runner.forward
    load, upload = forward.load, forward.inputs.upload
    uploads, sharing = [], []

    def counting(arrays):
        uploads.append((arrays["table_changes"].shape[1], forward.batch.ids.tolist(), forward.batch.has_prefill))
        upload(arrays)

    def checking(batch, size):
        load(batch, size)
        on_device = forward.inputs["table"].view(-1, forward.table_width)
        rows = [blocks[blocks >= 0].tolist() for blocks in batch.table]
        for row, blocks in enumerate(rows):
            assert on_device[row, : len(blocks)].tolist() == blocks
        counts = engine.context.kv_block_allocator.block_ref_counts
        shared = [int((counts[blocks] > 1).sum()) for blocks in rows[: batch.decoding]]
        assert batch.shared.tolist() == shared
        sharing.extend(shared)

    forward.load, forward.inputs.upload = checking, counting
    rng = random.Random(0)
    prompts = [tuple(rng.choices(range(120), k=5 * BLOCK)) for _ in range(3)]
    for number in range(24):
        prompt = rng.choice(prompts)[: rng.randint(1, 5) * BLOCK - rng.randint(1, 9)]
        sampling = SamplingParams(max_new_tokens=rng.randint(2, 30), ignore_eos=True)
        engine.add(GenerationRequest(str(number), prompt, sampling))
        for _ in range(rng.randrange(5)):
            engine.step()
    drain(engine)
    return uploads, set(sharing)


def test_a_step_uploads_only_the_new_entries_of_the_block_table(one_rank, checkpoints):
    ((uploads, sharing),) = one_rank.run(_steps, str(checkpoints["qwen3"]))
    pairs = itertools.pairwise(uploads)
    steady = [count for (_, before, _), (count, ids, prefills) in pairs if ids == before and not prefills]
    assert len(steady) > 20 and 0 < sum(steady) <= 24, "each request fills one block while it decodes"
    assert sharing >= {0, 1, 2, 3}


def _objects_left(rank, world, checkpoint):
    engine = gpu_like_engine(checkpoint, 80, max_requests=64)
    counts = []
    for _ in range(3):
        for number in range(256):
            engine.add(GenerationRequest(str(number), (1, 2), SamplingParams(max_new_tokens=1)))
        drain(engine)
        gc.collect()
        counts.append(len(gc.get_objects()))
    return counts[2] - counts[1]


@pytest.mark.e2e
def test_finished_requests_leave_no_objects(one_rank, checkpoints):
    assert one_rank.run(_objects_left, str(checkpoints["qwen3"]))[0] < 64


def _stream(rank, world, checkpoint, count):
    engine = gpu_like_engine(checkpoint, 2 * count + 8, max_requests=count)
    for number in range(count):
        sampling = SamplingParams(max_new_tokens=12, ignore_eos=True, top_logprobs=2)
        engine.add(GenerationRequest(str(number), (1, 2), sampling), streams=True)
    results = []
    while engine.has_work:
        results.append(engine.step())
    deltas = [delta for result in results for delta in result.deltas]
    outputs = [output for result in results for output in result.finished]
    return [(output, [delta for delta in deltas if delta.request_id == output.request_id]) for output in outputs]


@pytest.mark.parametrize(("count", "sizes"), [(4, [1] * 11), (64, [1, 3, 3, 3])])
def test_many_streams_get_several_tokens_in_each_delta(one_rank, checkpoints, count, sizes):
    [streams] = one_rank.run(_stream, str(checkpoints["qwen3"]), count)
    assert len(streams) == count
    for output, deltas in streams:
        assert [len(delta.output_ids) for delta in deltas] == sizes
        for name in ("output_ids", "logprobs", "top_logprobs"):
            assert sum((getattr(delta, name) for delta in deltas), ()) == getattr(output, name)[: sum(sizes)]


def _shared_prompts(rank, world, checkpoint):
    """Add consecutive requests whose prompts or salts are the same, or nearly so. Return their hashes and fresh ones."""
    from megatron_rollout.engine.sample import Sample

    engine, prompt = gpu_like_engine(checkpoint, 40), tuple(range(BLOCK + BLOCK // 2))
    answer = dict(output_ids=prompt, logprobs=(0.0,) * len(prompt))
    cases = [{}, {}, answer, {}, {"cache_salt": "a"}, {"cache_salt": "a"}, {}, {"prompt_ids": (1, *prompt[1:])}]
    pairs = []
    for number, fields in enumerate(cases):
        request = GenerationRequest(str(number), **{"prompt_ids": prompt} | fields)
        engine.check(request)
        engine.add(request)
        engine.scheduler._hash_blocks(alone := Sample(request, 1, (), streams=False))
        pairs.append((engine._samples[request.request_id].hashes, alone.hashes))
    for _attempt in range(2):
        with pytest.raises(ValueError, match="prompt token id -1 is outside"):
            engine.check(GenerationRequest("invalid", (*prompt, -1)))
    return pairs


def test_samples_share_the_hashes_and_the_check_of_only_the_same_prompt(one_rank, checkpoints):
    [pairs] = one_rank.run(_shared_prompts, str(checkpoints["qwen3"]))
    assert all(shared == alone != [] for shared, alone in pairs)


def test_samples_share_their_validated_biases():
    params = SamplingParams(logit_bias={7: -1.5, 3: 2})
    copies = pickle.loads(pickle.dumps([params, params.with_seed(1), replace(params, top_k=2)]))
    assert copies[1] == SamplingParams(logit_bias=((7, -1.5), (3, 2)), seed=1) and params.seed is None
    assert copies[0].biases is copies[1].biases is copies[2].biases
    assert [column.tolist() for column in copies[0].biases.columns] == [[7, 3], [-1.5, 2.0]]
