"""Whatever the lengths, the live cells and their speeds, the framework's own scheduler can schedule every share."""

import importlib
import importlib.util
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.driver.schedule import schedule_cell
from trainer_hooks.frameworks.stored_batch import STORED, StoredSamples

HAS_SCHEDULER = importlib.util.find_spec(f"{FRAMEWORK}.utils.dp_schedule") is not None
#: The frameworks estimate FLOPs from these.
MODEL = dict(
    hidden_size=64, num_attention_heads=4, num_query_groups=4, vocab_size=100, kv_channels=16, num_layers=2,
    ffn_hidden_size=128, num_experts=None, q_lora_rank=None, kv_lora_rank=None, qk_head_dim=16, qk_pos_emb_head_dim=0,
    v_head_dim=16, multi_latent_attention=False,
)  # fmt: skip


def cells_without_actors(args, config):
    if HAS_SCHEDULER:
        build = importlib.import_module(f"{FRAMEWORK}.utils.dp_schedule").build_dp_schedule

        class Cells(FrameworkCells):
            def build_micro_batches(self, batch, steps, sizes, filler):
                return schedule_cell(build, args, config, batch[STORED], steps)

    else:  # miles-rl has none.
        from trainer_hooks.frameworks.miles.rollout_manager.pypi import PypiCells as Cells

    cells = Cells.__new__(Cells)
    cells.args = args
    cells._config = config
    return cells


@pytest.mark.only("slime", "miles", "miles-0.1", "miles-rl")
def test_every_sample_is_scheduled_once_and_all_ranks_run_equally_many_micro_batches():
    for seed in range(400):
        rng = random.Random(seed)
        group = rng.choice((1, 1, 2, 4)) if HAS_SCHEDULER else 1
        config = dict(
            dp_size=rng.choice((1, 2, 3, 4, 8, 32)),
            cp_size=rng.choice((1, 2)),
            vpp_size=min(group, 2),
            microbatch_group_size_per_vp_stage=group,
        )
        args = SimpleNamespace(
            **MODEL,
            global_batch_size=rng.choice((rng.randint(1, 16), rng.randint(17, 256))),
            use_dynamic_batch_size=rng.random() < 0.5,
            max_tokens_per_gpu=rng.choice((512, 9216, 20480)),
            micro_batch_size=rng.choice((1, 1, 2, 3)),
            context_parallel_size=config["cp_size"],
            balance_data=rng.random() < 0.5,
            balance_by_flops=rng.random() < 0.2,
            allow_partial_train_step=False,
        )
        samples = args.global_batch_size * rng.randint(1, 2)
        median = rng.choice((100, 500, 6000, 9000))
        lengths = [2 + min(8192, int(median * rng.lognormvariate(0, 0.6))) for _ in range(samples)]
        live = rng.randint(1, 7)
        speeds = rng.choice((None, [rng.uniform(0.1, 1) for _ in range(live)]))
        rows = list(range(samples + 1))  # The last one is the padding sample.
        stored = StoredSamples(rows, [*lengths, min(lengths)], rows, None)
        batch = {"tokens": [range(length) for length in lengths], "rollout_ids": rows[:-1], STORED: stored}

        scheduled = Counter()
        for share in cells_without_actors(args, config).split((0, batch), live, speeds):
            data = share.data
            assert all(count > 0 and count % group == 0 for count in data.counts), seed
            for rank, shard in enumerate(data.boxes):
                micro_batches = shard.schedule.get("micro_batch_indices") or data.micro_batches[rank]
                assert len(micro_batches) == sum(data.counts) and all(micro_batches), seed
                own = [shard.samples[position] for one in micro_batches for position in one]
                assert own.count(samples) == sum(step[rank] for step in data.fillers), seed
                kinds = [{shard.samples[position] == samples for position in one} for one in micro_batches]
                steps = zip(data.counts, (step[rank] for step in data.fillers), strict=True)
                assert kinds == [{at >= count - padded} for count, padded in steps for at in range(count)], seed
                scheduled.update(row for row in own if row != samples)
        assert scheduled == Counter(range(samples)), seed
