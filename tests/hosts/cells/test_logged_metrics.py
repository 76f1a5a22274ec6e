"""In any layout of cells, a metric with the framework's name has the value that the framework logs on one rank."""

import random

import pytest
import torch
from cells import cells_of, rollout_data
from moe_job import make_moe_job
from unrounded_gradient import use_unfused_cross_entropy
from worlds import Harness, TrainActor, call

from tests.chaos.testbed.no_gpu import IS_MILES
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.samples.zero_advantages import LEAN, OF_TRAINED

SLOW = [pytest.mark.slow, pytest.mark.only("slime")]
ROLLOUTS, GROUPS, ANSWERS = 2, 4, 3
COMMON = f"""--rollout-batch-size {GROUPS} --n-samples-per-prompt {ANSWERS} --global-batch-size {GROUPS * ANSWERS}
    --log-multi-turn --rollout-max-response-len 30 --use-tis"""
#: These add the means over unmasked and masked tokens alike, and keep all work of a lean rollout.
UNMASKED = "--use-rollout-entropy --kl-coef 0.5"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """One sample is so long that equal shards of tokens differ in their samples. The last group has equal rewards."""
    FrameworkRank.preload()
    directory = make_moe_job(tmp_path_factory.mktemp("logged"), experts=0, rollouts=ROLLOUTS)
    for rollout in range(ROLLOUTS):
        saved, rng = torch.load(directory / f"{rollout}.pt"), random.Random(rollout)
        del saved["samples"][GROUPS * ANSWERS :]
        for row, sample in enumerate(saved["samples"]):
            if row == 3:
                sample |= {"tokens": sample["tokens"][:4] * 26, "response_length": 100}
                sample["rollout_log_probs"] = [-3.6] * 100
            length, group = sample["response_length"], row // ANSWERS
            sample |= {"group_index": group, "reward": 1.0 if group == GROUPS - 1 else rng.random()}
            sample |= {"metadata": {"round_number": rng.randint(1, 9)}}
            sample["loss_mask"] = [int(position % 3 != 1) for position in range(length)]
            sample["status"] = "truncated" if length >= 30 else "completed"
        torch.save(saved, directory / f"{rollout}.pt")
    return directory


class Unrounded(TrainActor):
    """Three cells scale the loss by 3, which would change how Miles rounds its gradient to bfloat16."""

    def init(self, *arguments, **options):
        use_unfused_cross_entropy()
        return super().init(*arguments, **options)


def merged(logs_by_rank):
    return {name: float(value) for logs in logs_by_rank for log in logs for name, value in log.items()}


def on_one_rank(job, options):
    with Harness(job, *options) as host:
        world = host.start(actor=Unrounded)
        for rollout in range(ROLLOUTS):
            call(world, "train", rollout, host.batch(rollout, dp_size=1))
            yield merged(call(world, "metrics")[0])


def in_cells(job, output, options, **layout):
    """Return the metrics of each rollout, and the number of padding samples in all."""
    metrics, padding = [], []
    with cells_of(job, output, *options, rollouts=ROLLOUTS, actor=Unrounded, **layout) as (group,):
        build = group.build_micro_batches

        def build_and_count(*arguments):
            shard = build(*arguments)
            padding.extend(map(sum, shard.fillers))
            return shard

        group.build_micro_batches = build_and_count
        for rollout in range(ROLLOUTS):
            group.async_train(rollout, rollout_data(group, rollout))
            metrics.append(merged(group.call_all("metrics")))
    return metrics, sum(padding)


@pytest.mark.parametrize(
    ("cells", "size", "more"),
    [
        pytest.param(1, 2, LEAN, marks=SLOW),
        (2, 2, UNMASKED),
        pytest.param(2, 2, LEAN, marks=SLOW),
        pytest.param(3, 1, UNMASKED, marks=SLOW),
    ],
)
def test_no_metric_depends_on_the_cells_or_their_padding(job, tmp_path, cells, size, more):
    options = f"{COMMON} {more} --ref-load {job}/{'iter_0000000' if IS_MILES else 'hf'}".split()
    expected = list(on_one_rank(job, [word for word in options if word != LEAN]))
    logged, padding = in_cells(job, tmp_path, options, cells=cells, size=size)
    assert (padding > 0) == (size > 1)
    for rollout, (of_framework, of_cells) in enumerate(zip(expected, logged, strict=True)):
        names = [name for name in of_framework if not name.startswith("perf/")]
        if more == LEAN and rollout:
            assert f"train/tis{OF_TRAINED}" in of_cells
            names = [name for name in names if name in of_cells]
        assert sum(name.startswith("multi_turn/") for name in names) >= 10
        assert {"rollout/rewards", "rollout/total_lengths", "train/loss"} <= set(names)
        assert {name: of_cells.get(name) for name in names} == pytest.approx(
            {name: of_framework[name] for name in names}, rel=1e-4, abs=1e-6
        ), f"in rollout {rollout}"
