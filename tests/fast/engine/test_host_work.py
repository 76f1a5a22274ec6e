"""The host's work per step follows what has changed, and a finished request leaves nothing behind."""

import gc
import itertools
import random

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
