"""Cells take the steps of the framework alone, and its own scheduler can schedule every share of them."""

import importlib
import random
from collections import Counter
from itertools import chain, islice
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import ray
import torch
from forked import CELLS_MODULE
from framework_modules import framework_module
from worlds import IS_MILES, bare_manager, manager_class

from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind
from trainer_hooks.frameworks.batches.step_plan import ONE_RANK, whole_trainer
from trainer_hooks.frameworks.batches.stored_batch import (
    STORED,
    StoredSamples,
    filler_rows,
    with_filler,
    without_filler_reward,
)
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.driver.schedule import schedule_cell
from trainer_hooks.frameworks.seam.option_view import Options as ViewedOptions

if IS_MILES:
    import miles_roles

#: slime estimates FLOPs from these.
MODEL = dict(
    hidden_size=64, num_attention_heads=4, num_query_groups=4, vocab_size=100, kv_channels=16, num_layers=2,
    ffn_hidden_size=128, num_experts=None, q_lora_rank=None, kv_lora_rank=None, qk_head_dim=16, qk_pos_emb_head_dim=0,
    v_head_dim=16, multi_latent_attention=False, allow_partial_train_step=False, hf_checkpoint=None,
)  # fmt: skip
#: The other options that the frameworks read on the way from samples to steps. Cells reject their other values.
NOT_DRAWN = {"multi_lora"}
#: Those that add columns to a batch, and do not change its steps.
NOT_DRAWN |= {"use_rollout_routing_replay", "use_score_centering"}
#: Miles reads these too. They are off here for the same reasons.
OFF_IN_MILES = """multi_lora enable_sample_ownership_checker score_untrained_samples use_output_store length_penalty_coeff
    multimodal_token_space_processing rollout_top_logprobs_num use_rollout_routing_replay use_rollout_indexer_replay"""


@pytest.fixture(autouse=True)
def _as_on_a_gpu(monkeypatch):
    """Miles would read the model's FLOPs from its checkpoint, and omits fewer samples on the testbed's platform."""
    if IS_MILES:
        monkeypatch.setattr("miles.utils.dp_schedule._model_flops", lambda checkpoint: None)
        monkeypatch.setattr("miles.platforms.current_platform.dynamic_shapes", True)


def completed(args):
    """Return a copy of the options in which all others that the plugin reads are off."""
    return SimpleNamespace(
        **dict.fromkeys(ViewedOptions.__annotations__) | {"pipeline_model_parallel_size": 1} | vars(args)
    )


def cells_without_actors(args, config):
    build, _ = framework_cells(args, config)._scheduler()

    class Cells(FrameworkCells):
        def build_micro_batches(self, batch, steps, sizes, filler):
            return schedule_cell(build, args, config, batch[STORED], steps)

    cells = Cells.__new__(Cells)
    cells.args = completed(args)
    cells.parallel_sizes = config
    return cells


@pytest.mark.parametrize(("kind", "copies"), [(DeathKind.CUT_OFF, 1), (DeathKind.HANG, 1), (DeathKind.EXIT, 0)])
@pytest.mark.only("slime")
def test_no_rank_fetches_an_object_that_an_unreachable_cell_may_hold(monkeypatch, kind, copies):
    monkeypatch.setattr(ray, "get", lambda reference, timeout: reference)
    monkeypatch.setattr(ray, "put", lambda value: value + 100)
    config = dict(dp_size=1, cp_size=1, vpp_size=1, microbatch_group_size_per_vp_stage=1)
    sizes = dict(global_batch_size=4, use_dynamic_batch_size=False, micro_batch_size=1, max_tokens_per_gpu=None)
    cells = cells_without_actors(SimpleNamespace(**MODEL, **sizes, balance_data=False, balance_by_flops=False), config)
    cells.timeouts = CellTimeouts()
    cells.cells = SimpleNamespace(those=lambda *states: ["a live cell"])
    rows = list(range(5))
    batch = {"tokens": [range(8)] * 4, "rollout_ids": rows[:-1], STORED: StoredSamples(rows, [8] * 5, rows, 5)}
    cells._note_down(SimpleNamespace(cause=DeathCause(kind)))
    for _ in range(2):
        ((shard,),) = (share.data.boxes for share in cells.split((0, batch), 1))
        assert [*sorted(shard.samples), shard.batch_wide] == [one + 100 * copies for one in (0, 1, 2, 3, 5)]


def test_every_sample_is_scheduled_once_and_all_ranks_run_equally_many_micro_batches():
    for seed in range(400):
        rng = random.Random(seed)
        group = rng.choice((1, 1, 2, 4))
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
                micro_batches = shard.schedule["micro_batch_indices"]
                assert len(micro_batches) == sum(data.counts) and all(micro_batches), seed
                own = [shard.samples[position] for one in micro_batches for position in one]
                assert own.count(samples) == sum(step[rank] for step in data.fillers), seed
                kinds = [{shard.samples[position] == samples for position in one} for one in micro_batches]
                steps = zip(data.counts, (step[rank] for step in data.fillers), strict=True)
                assert kinds == [{at >= count - padded} for count, padded in steps for at in range(count)], seed
                scheduled.update(row for row in own if row != samples)
        assert scheduled == Counter(range(samples)), seed


class Options(SimpleNamespace):
    """Options that remember the names which someone has looked for in vain."""

    missed = set()

    def __getattr__(self, name):
        self.missed.add(name)
        raise AttributeError(name)


def draw_options(rng, ranks):
    """Draw every option that the frameworks read while they plan."""
    switches = "use_dynamic_batch_size balance_data allow_partial_train_step disable_rollout_trim_samples"
    args = Options(**MODEL | {name: rng.random() < 0.5 for name in switches.split()}, data_parallel_size=ranks)
    args.global_batch_size = rng.choice((ranks * rng.randint(1, 6), rng.randint(1, 12)))
    args.num_steps_per_rollout = rng.choice((None, 2, 3))
    args.max_tokens_per_gpu, args.micro_batch_size, args.context_parallel_size = (
        rng.choice((16, 64)),
        rng.choice((1, 2)),
        1,
    )
    args.balance_by_flops = args.use_dynamic_batch_size and rng.random() < 0.3
    args.use_dynamic_global_batch_size = FRAMEWORK == "miles" and args.use_dynamic_batch_size and rng.random() < 0.4
    vars(args).update(advantage_estimator="grpo", rewards_normalization=False, reward_key=None, qkv_format="thd")
    args.custom_reward_post_process_path = args.custom_convert_samples_to_train_data_path = None
    args.rollout_data_transport = "object-store"
    if IS_MILES:
        vars(args).update(dict.fromkeys(OFF_IN_MILES.split(), 0), backend=args)
        args.dynamic_global_batch_steps = rng.choice((1, 1, 2))
        args.sample_without_loss_has_no_gradient = args.zero_advantage_has_no_gradient = rng.random() < 0.5
    return args


def draw_samples(rng, count):
    """Draw `count` samples, or as many episodes of one to three, which may be interleaved or have images."""
    has_episodes, has_images = rng.random() < 0.5, rng.random() < 0.2
    episodes = [one for one in range(count) for _ in range(rng.randint(1, 3) if has_episodes else 1)]
    if rng.random() < 0.3:
        rng.shuffle(episodes)
    samples = []
    for row, episode in enumerate(episodes):
        sample = framework_module("utils.types").Sample(index=row, tokens=[1] * rng.randint(2, 30), response_length=1)
        sample.reward, sample.multimodal_train_inputs = float(row % 3 == 0), {} if has_images else None
        if has_episodes:
            sample.rollout_id = episode
        samples.append(sample)
    return samples


def convert(args, samples, config):
    """Return the batch that the rollout manager makes of generated samples. Miles trims them first."""
    if IS_MILES:
        trim = framework_module("ray.rollout.rollout_data_conversion").postprocess_rollout_data
        kept = trim(args, samples, miles_roles.parallel_config(config))
        return framework_module("ray.rollout.train_data_conversion").convert_samples_to_train_data(
            args, *kept, None, None
        )
    manager = bare_manager(manager_class(), args)
    args.rollout_top_p = 1.0
    return manager._convert_samples_to_train_data(samples)


def steps_alone(args, batch, config):
    """Return the rows and the size of each step, from the micro-batches that the framework's own ranks would run."""
    if IS_MILES:
        conversion = framework_module("ray.rollout.train_data_conversion")
        shards = conversion.split_train_data_by_dp(args, batch, miles_roles.parallel_config(config))
    else:
        manager = bare_manager(manager_class(), args)
        manager.set_train_parallel_config(config)
        boxes = manager._split_train_data_by_dp(batch)
        shards = [box.inner for box in boxes]
    by_rank = [list(_steps_of_rank(args, shard, config["dp_size"])) for shard in shards]
    assert by_rank[0] and len(set(map(len, by_rank))) == 1, "the ranks would hang or crash"
    steps = [sorted(chain(*of_ranks)) for of_ranks in zip(*by_rank, strict=True)]
    usual = [batch.get("dynamic_global_batch_size", args.global_batch_size)] * len(steps)
    return steps, shards[0].get("global_batch_sizes") or shards[0].get("num_rollouts") or usual


def _steps_of_rank(args, shard, ranks):
    rows = shard["partition"]
    if "micro_batch_indices" in shard:
        micro_batches = iter(shard["micro_batch_indices"])
        yield from ([rows[at] for at in chain(*islice(micro_batches, count))] for count in shard["num_microbatches"])
        return
    data = framework_module("backends.training_utils.data.rollout")
    assert shard.get("dynamic_global_batch_size", args.global_batch_size) % ranks == 0, "Megatron rejects this"
    dp, one = SimpleNamespace(size=ranks, group=None), SimpleNamespace(size=1)
    state = SimpleNamespace(intra_dp=dp, effective_dp=dp, cp=one, vpp_size=1, microbatch_group_size_per_vp_stage=None)
    singly = Options(**vars(args) | {"use_dynamic_batch_size": False, "micro_batch_size": 1})  # It needs no collective.
    singly.backend = singly
    sizes = shard.keys() & {"dynamic_global_batch_size", "num_local_rows_per_step"}
    own = {"partition": rows, "total_lengths": rows} | {name: shard[name] for name in sizes}
    with mock.patch.object(data, "get_parallel_state", lambda: state):
        (iterator,), counts = data.get_data_iterator(singly, None, own)
    for count in counts:
        yield [row for _ in range(count) for row in iterator.get_next(["partition"])["partition"]]


def framework_cells(args, config):
    kind = miles_roles.ScriptedCells if IS_MILES else importlib.import_module(CELLS_MODULE).SlimeCells
    cells = kind.__new__(kind)
    cells.args, cells.config, cells.parallel_sizes = completed(args), args, config
    return cells


def steps_in_cells(args, batch, config, live):
    cells = framework_cells(args, config)
    with mock.patch.object(cells, "build_micro_batches", wraps=cells.build_micro_batches) as build:
        shares = cells.split((0, batch), live)
    steps = zip(*(share.samples for share in shares), strict=True)
    return [sorted(int(one.removeprefix("0.")) for one in chain(*step)) for step in steps], build.call_args.args[2]


def test_cells_take_the_steps_of_the_framework_alone(monkeypatch):
    monkeypatch.setattr(ray, "put", lambda value, **options: value)
    compared = Counter()
    for seed in range(600):
        rng = random.Random(seed)
        cells, size = rng.randint(1, 3), rng.randint(1, 2)
        args, config = draw_options(rng, cells * size), ONE_RANK | {"dp_size": size}
        samples = draw_samples(rng, rng.randint(max(1, args.global_batch_size - 2), 3 * args.global_batch_size))
        whole = ONE_RANK | {"dp_size": cells * size}
        Options.missed.clear()
        try:
            expected = steps_alone(args, convert(args, samples, whole), whole)
        except (AssertionError, ValueError):  # The framework alone cannot train on these samples.
            continue
        assert {name for name in Options.missed if not name.startswith("__")} <= NOT_DRAWN
        batch = convert(args, samples, whole_trainer(args, config))
        assert steps_in_cells(args, batch, config, rng.randint(1, cells)) == expected, seed
        steps, sizes = expected
        compared.update(all=1, dropping=sum(map(len, steps)) < len(samples), partial=len(set(sizes)) > 1)
    print(compared)
    assert compared["all"] > 200 and compared["dropping"] > 50 and (compared["partial"] > 5 or not IS_MILES)


def customized(batch, rng):
    """Return `batch` as a custom conversion or reward function could have made it."""
    if FRAMEWORK == "miles" and rng.random() < 0.5:  # Miles' manual does not ask for these.
        batch = {name: column for name, column in batch.items() if name not in ("rollout_ids", "rollout_mask_sums")}
    elif "rollout_ids" in batch and rng.random() < 0.5:
        batch["rollout_ids"] = [f"episode {number}" for number in batch["rollout_ids"]]
    for name in ("rewards", "raw_reward", "response_lengths", "truncated", "sample_indices"):
        batch[name] = rng.choice((list, tuple, np.array, torch.tensor))(batch[name])
    return batch


def test_cells_take_the_frameworks_steps_on_a_custom_batch(monkeypatch):
    monkeypatch.setattr(ray, "put", lambda value, **options: value)
    compared = 0
    for seed in range(150):
        rng = random.Random(seed)
        args, whole = draw_options(rng, 2), ONE_RANK | {"dp_size": 2}
        try:
            batch = customized(convert(args, draw_samples(rng, 2 * args.global_batch_size), whole), rng)
            expected = steps_alone(args, dict(batch), whole)
        except (AssertionError, ValueError):  # The framework alone cannot train on these samples.
            continue
        assert steps_in_cells(args, batch, ONE_RANK, 2) == expected, seed
        compared += 1
    assert compared > 50


@pytest.mark.parametrize("rewards", [[1.0, 0.0, 0.5], [1.0], torch.tensor([1.0, 0.0, 0.5])], ids=str)
@pytest.mark.only("slime")
def test_the_padding_sample_leaves_the_logged_rewards_as_they_are(rewards):
    batch = {"tokens": [[1, 2, 3], [1, 2], [1, 2, 3]], "loss_masks": [[1]] * 3, "raw_reward": rewards}
    logged = without_filler_reward(with_filler(batch)[0])["raw_reward"]
    assert type(logged) is type(rewards) and list(logged) == list(rewards)


@pytest.mark.only("miles")
@pytest.mark.parametrize("model", ["Kimi-K2.5", "Inkling"])
def test_micro_batches_keep_the_token_limit_after_miles_expands_their_images(monkeypatch, model):
    media = framework_module("backends.training_utils.data.multimodal")
    monkeypatch.setattr(ray, "put", lambda value, **options: value)
    monkeypatch.setattr(ray, "get", lambda value, **options: value)
    placeholder, image = {
        "Kimi-K2.5": (media.KIMI_VL_MEDIA_TOKEN_ID, {"grid_thws": torch.tensor([[1, 64, 64]])}),
        "Inkling": (media.INKLING_IMAGE_SENTINEL_ID, {"mm_vision_num_patches": torch.tensor([1024])}),
    }[model]
    args = draw_options(random.Random(0), 1)
    vars(args).update(global_batch_size=32, use_dynamic_batch_size=True, max_tokens_per_gpu=4096)
    vars(args).update(use_dynamic_global_batch_size=False, balance_by_flops=False, zero_advantage_has_no_gradient=False)
    # The samples without an image have more tokens, but are the shorter ones in the trainer.
    rows = [([1] * 20 + [placeholder] + [1] * 100, dict(image)) if row % 4 else ([1] * 200, None) for row in range(32)]
    batch = dict(zip(("tokens", "multimodal_train_inputs"), map(list, zip(*rows, strict=True)), strict=True))
    batch |= {"response_lengths": [90] * 32, "loss_masks": [[1] * 90] * 32}
    cells = framework_cells(args, ONE_RANK)
    stored = cells.store(batch)
    assert filler_rows(stored) == (32, 0) and stored[STORED].samples[-1]["tokens"] == [[1] * 200]
    assert batch["multimodal_train_inputs"][1].keys() == image.keys()

    header, columns = cells.split((0, stored), 1)[0].data.boxes[0].load(1)
    shard = framework_module("ray.rollout.train_data_conversion").process_rollout_data_shard(args, header | columns)
    assert set(shard["total_lengths"]) == {121, 200}, "Miles slices the rollout's logprobs by these"
    shard |= {name: list(map(torch.tensor, shard[name])) for name in ("tokens", "loss_masks")}
    monkeypatch.setattr(media, "get_parallel_state", lambda: SimpleNamespace(cp=SimpleNamespace(size=1)))
    media.expand_multimodal_rollout_data_in_place(shard)
    sizes = [sum(shard["total_lengths"][row] for row in rows) for rows in shard["micro_batch_indices"]]
    assert sum(sizes) == 24 * 1144 + 8 * 200 and 3 * 1144 <= max(sizes) <= 4096
