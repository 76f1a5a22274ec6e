"""A rank that reads a stored batch gets what slime's own split would give it, and the driver gets no token data."""

import pickle
import random
from types import SimpleNamespace

import pytest
import ray
import torch

from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import Options

pytestmark = pytest.mark.only("slime")


def options(**given):
    return SimpleNamespace(**dict.fromkeys(Options.__annotations__) | given, rollout_data_transport="object-store")


def make_batch(rng, count):
    lengths = [rng.randint(2000, 4000) for _ in range(count)]
    return dict(
        tokens=[rng.choices(range(150_000), k=length) for length in lengths],
        response_lengths=[length - 5 for length in lengths],
        loss_masks=[[1] * (length - 5) for length in lengths],
        rollout_mask_sums=[length - 5 for length in lengths],
        rollout_log_probs=[[rng.random() for _ in range(length - 5)] for length in lengths],
        rollout_routed_experts=[torch.full((length - 1, 2, 2), length, dtype=torch.int32) for length in lengths],
        multimodal_train_inputs=[{"pixels": torch.ones(row).bfloat16()} if row % 2 else None for row in range(count)],
        rollout_ids=list(range(count)),
        raw_reward=[rng.random() for _ in lengths],
        metadata=["slime drops this column"] * count,
    )


@pytest.mark.parametrize(("count", "steps"), [(9, [[0, 3, 4], [5, 6, 7, 8]]), (1, [[0, 1]]), (2, [[2, 2], [1, 2]])])
def test_stored_shards_equal_slimes_own(monkeypatch, count, steps):
    from trainer_hooks.frameworks.batches.stored_batch import STORED, with_filler
    from trainer_hooks.frameworks.driver import schedule
    from trainer_hooks.frameworks.slime.rollouts import batches

    objects = []
    monkeypatch.setattr(ray, "put", lambda value: objects.append(pickle.dumps(value)) or len(objects) - 1)
    monkeypatch.setattr(ray, "get", lambda keys, **_: [pickle.loads(objects[key]) for key in keys])
    args = options(global_batch_size=4, balance_data=False, balance_by_flops=False)
    config = dict(dp_size=2, cp_size=1, vpp_size=1, microbatch_group_size_per_vp_stage=1)
    args.use_dynamic_batch_size, args.max_tokens_per_gpu = True, 12_000
    batch, module, sizes = (
        make_batch(random.Random(count), count),
        adapter().targets.build_dp_schedule.owner,
        [4] * len(steps),
    )
    padded = with_filler(batch)[0]
    lengths = [len(tokens) for tokens in padded["tokens"]]
    expected = schedule._schedule(module.build_dp_schedule, args, config, lengths, padded["rollout_ids"], steps, count)
    with monkeypatch.context() as patched:  # slime's own split, with the cell's steps.
        planned = expected.partitions, expected.micro_batches, expected.counts, sizes
        patched.setattr(module, "build_dp_schedule", lambda *_, **__: planned)
        boxes = batches.split(args, config, padded)
    stored = batches.store(args, batch)
    assert len(pickle.dumps(stored)) < 1000
    found = schedule.schedule_cell(
        module.build_dp_schedule, args, config, stored[STORED], steps, global_batch_sizes=sizes
    )
    assert (found.counts, found.fillers) == (expected.counts, expected.fillers)
    for shard, box in zip(found.boxes, boxes, strict=True):
        header, columns = shard.load(1.0)
        torch.testing.assert_close(header | columns, ray.get([box.inner])[0], rtol=0, atol=0)


def test_flat_lists_reach_torch_as_arrays_and_other_rows_keep_their_values(monkeypatch):
    from trainer_hooks.frameworks.batches.stored_batch import STORED
    from trainer_hooks.frameworks.slime.rollouts import batches

    converted, as_tensor = [], torch.as_tensor
    monkeypatch.setattr(torch, "as_tensor", lambda row, **named: converted.append(row) or as_tensor(row, **named))
    monkeypatch.setattr(ray, "put", lambda value: value)
    monkeypatch.setattr(ray, "get", lambda values, **_: values)
    batch = dict(
        tokens=[[2**40, 1], [3, 4], torch.tensor([5, 6])],
        loss_masks=[[True, False], [1.0, 0.0], []],
        rollout_log_probs=[[-0.1, 0], [float("-inf"), -1e-50], []],
        rollout_ids=[0, 1, 2],
    )
    stored = batches.store(options(global_batch_size=3), batch)[STORED]
    assert [row for row in converted if isinstance(row, list)] == [[1.0, 0.0]]
    _, columns = stored.shard(range(3)).load(1.0)
    for name, dtype in dict(tokens=torch.long, loss_masks=torch.int, rollout_log_probs=torch.float32).items():
        torch.testing.assert_close(columns[name], [as_tensor(row, dtype=dtype) for row in batch[name]], rtol=0, atol=0)
