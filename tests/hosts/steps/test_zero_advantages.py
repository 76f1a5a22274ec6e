"""With --skip-zero-advantages, cells reach the weights of the framework alone, which trains every sample."""

import random
import re
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from cells import cells_of, rollout_data
from worlds import Harness, bare_manager, call, distance, manager_class

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.job import ANSWERS
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.driver.skipping import zero_advantage_rows
from trainer_hooks.samples.zero_advantages import LEAN, OF_TRAINED, SHARE, SKIP

pytestmark = pytest.mark.only("slime")

MIXED, WRONG, RIGHT = [0.0, 1.0, 1.0, 0.25], [0.0] * 4, [1.0] * 4
#: Its last two samples have the mean reward.
TWO_LEFT = [0.0, 1.0, 0.5, 0.5]
#: The groups of each rollout, of which two make a step. One step and one whole rollout have no signal.
REWARDS = [[RIGHT, MIXED, MIXED, WRONG], [WRONG, RIGHT, RIGHT, TWO_LEFT], [WRONG, WRONG, RIGHT, WRONG]]
SKIPPED = 8 + 14 + 16
PER_TOKEN = "--calculate-per-token-loss"


def job_with(source, directory, rewards=REWARDS, change=lambda sample: None):
    """Copy a job, and give its samples these rewards. A group without any is removed."""
    shutil.copytree(source, directory)
    for rollout, groups in enumerate(rewards):
        saved = torch.load(directory / f"{rollout}.pt")
        groups = [group or [None] * ANSWERS for group in groups]
        for sample, reward in zip(saved["samples"], sum(groups, []), strict=True):
            sample["reward"] = reward
            change(sample)
        saved["samples"] = [sample for sample in saved["samples"] if sample["reward"] is not None]
        torch.save(saved, directory / f"{rollout}.pt")
    return directory


def alone(job, *more, size=1, rollouts=3):
    """Return the weights of each rank before and after training, and all that the ranks have logged."""
    with Harness(job, *more, "--actor-num-gpus-per-node", str(size)) as host:
        world = host.start(size=size)
        (start,) = call(world, "weights")
        for rollout in range(rollouts):
            call(world, "train", rollout, host.batch(rollout, dp_size=1))
        return start, call(world, "weights")[0], sum(call(world, "metrics")[0], [])


def in_cells(job, output, *more, rollouts=3, **options):
    """Return the weights by cell and rank, all that the ranks have logged, and the audit."""
    with cells_of(job, output, SKIP, *more, rollouts=rollouts, **options) as (group,):
        for rollout in range(rollouts):
            group.async_train(rollout, rollout_data(group, rollout))
            group.cells.gather(wait=True)
        found = group.cells.on_all(lambda actor: actor.weights.remote(), 60.0)
        logged = group.cells.on_all(lambda actor: actor.metrics.remote(), 60.0)
    return list(found.values()), sum(sum(logged.values(), []), []), audit(read_events(output / "events.jsonl"))


def assert_same_weights(job, output, *more, model_size=1, skipped=SKIPPED, **options):
    start, expected, _ = alone(job, *more, size=model_size)
    found, _, report = in_cells(job, output, *more, **{"size": model_size} | options)
    assert report.problems == [] and report.counts["samples skipped"] == skipped
    assert report.counts.get("cell_dead", 0) == len(options.get("faults", ()))
    assert len(found) == options.get("cells", 2) and distance(start[0], expected[0]) > 2e-3
    errors = [distance(expected[rank % model_size], own) for cell in found for rank, own in enumerate(cell)]
    assert max(errors) < 1e-5


def mask_some(sample):
    """Mask a part of each response, and all of one without an advantage."""
    length = sample["response_length"]
    sample["loss_mask"] = [int(at % 3 > 0 and sample["index"] != 1) for at in range(length)]


@pytest.mark.parametrize(
    ("more", "options"),
    [
        (f"{PER_TOKEN} --use-tis", dict(faults=["after_step:SIGKILL:trainer:0@1"])),
        ("--use-kl-loss --kl-loss-coef 0 --ref-load {job}/hf", dict(cells=1)),
        ("--use-dynamic-batch-size --max-tokens-per-gpu 64", dict(size=2)),
        (f"{PER_TOKEN} --advantage-estimator cispo", dict(size=2)),
        (f"{PER_TOKEN} --context-parallel-size 2 --cp-comm-type all_gather", dict(model_size=2)),
        (f"{PER_TOKEN} --pipeline-model-parallel-size 2", dict(model_size=2, cells=1)),
    ],
    ids=["killed", "one cell", "two ranks", "two ranks by token", "cp", "pp"],
)
def test_the_weights_are_those_of_the_framework_alone(dense, tmp_path, more, options):
    job = job_with(dense, tmp_path / "job", change=mask_some)
    assert_same_weights(job, tmp_path, *more.format(job=job).split(), **options)


@pytest.mark.parametrize("replay", ["--use-routing-replay", "--use-rollout-routing-replay"])
def test_an_moe_model_replays_the_routing_of_the_trained_samples(experts, tmp_path, replay):
    rng = np.random.default_rng(0)

    def route(sample):
        chosen = rng.random((len(sample["tokens"]) - 1, 2, 8)).argsort()[..., :2]
        sample["rollout_routed_experts"] = torch.tensor(chosen, dtype=torch.int32)

    job = job_with(experts, tmp_path / "job", change=route)
    assert_same_weights(job, tmp_path, replay, faults=["before_vote:SIGKILL:trainer:1@1"])


def test_an_episode_in_several_rows_is_skipped_only_as_a_whole(dense, tmp_path):
    """Rows 0 and 2 of each group are one episode, so every episode of `TWO_LEFT` has one row without an advantage."""

    def join(sample):
        sample["rollout_id"] = sample["index"] - sample["index"] % ANSWERS + sample["index"] % 2

    job = job_with(dense, tmp_path / "job", change=join)
    assert_same_weights(job, tmp_path, "--global-batch-size", "4", skipped=SKIPPED - 2)


def merged(rows):
    return {name: value for row in rows for name, value in row.items()}


@pytest.mark.parametrize("average", ["", PER_TOKEN])
def test_no_logged_mean_is_scaled_by_the_skipped_share(dense, tmp_path, average):
    """The framework alone is the reference twice: with all samples, and with only the trained ones.

    The first step has only padding and leaves the weights as they are, and the second is compared.
    """
    more = f"--use-tis --log-multi-turn --rollout-max-response-len 30 --weight-decay 0 {average}".split()
    job = job_with(dense, tmp_path / "all", [[RIGHT, WRONG, MIXED, RIGHT]], mask_some)
    rest = job_with(dense, tmp_path / "rest", [[[], [], MIXED, []]], mask_some)
    of_all = merged(alone(job, *more, rollouts=1)[2])
    of_rest = merged(alone(rest, *more, "--global-batch-size", "4", "--rollout-batch-size", "1", rollouts=1)[2])
    found = merged(in_cells(job, tmp_path, *more, rollouts=1, size=2 if average else 1)[1])

    whole = [name for name in of_all if name.startswith("multi_turn/") or "lr-pg" in name]
    whole += [f"rollout/{name}" for name in ("raw_reward", "rewards", "response_lengths", "total_lengths", "truncated")]
    whole += ["train/loss", "train/pg_loss", "train/grad_norm"]
    trained = ["train/entropy_loss", "train/tis", "train/train_rollout_logprob_abs_diff", "rollout/rollout_log_probs"]
    expected = {name: of_all[name] for name in whole} | {name + OF_TRAINED: of_rest[name] for name in trained}
    assert len(whole) > 14 and {name.removesuffix(OF_TRAINED) for name in found} >= of_all.keys()
    assert found.keys().isdisjoint(trained)
    assert {name: found[name] for name in expected} == pytest.approx(expected, rel=1e-4, abs=1e-6)

    def tokens(logged):
        return logged["perf/actor_train_tok_per_s"] * logged["perf/actor_train_time"]

    lengths = [len(sample["tokens"]) for sample in torch.load(job / "0.pt")["samples"]]
    assert tokens(found) == pytest.approx(tokens(of_rest) + min(lengths)), "the stored batch ends with the padding"
    assert found[SHARE] == pytest.approx(1 - tokens(of_rest) / tokens(of_all))
    work, of_one_gpu = (
        logged["perf/actor_train_tflops"] * logged["perf/actor_train_time"] for logged in (found, of_rest)
    )
    assert (4 if average else 2) * work == pytest.approx(of_one_gpu, rel=0.15), "all GPUs share the trained tokens"


def test_a_rollout_without_signal_logs_no_mean_of_nothing(dense, tmp_path):
    job = job_with(dense, tmp_path / "job", REWARDS[2:])
    found = merged(in_cells(job, tmp_path, PER_TOKEN, "--use-rollout-entropy", cells=1, rollouts=1)[1])
    assert (found["train/loss"], found["train/grad_norm"], found[SHARE], found["rollout/raw_reward"]) == (0, 0, 1, 0.25)
    names = {name.removesuffix(OF_TRAINED) for name in found}
    assert names.isdisjoint({"train/entropy_loss", "train/ppo_kl", "rollout/log_probs", "rollout/entropy"})


def test_the_ranks_reject_what_the_command_line_did_not_show(experts, tmp_path):
    """`cells_of` bypasses the launcher's check, as the options of a role or the configuration of a bridge do."""
    auxiliary = ["--moe-router-load-balancing-type", "aux_loss", "--moe-aux-loss-coeff", "0.1"]
    with pytest.raises(ConfigError, match=f"{SKIP} cannot run this: --moe-aux-loss-coeff 0.1"):
        in_cells(experts, tmp_path, *auxiliary, cells=1)


def test_a_run_without_the_option_says_once_what_it_could_save(dense, tmp_path, caplog, monkeypatch):
    """Without its thresholds, the advice does not depend on the machine's speed."""
    for name in ("_WORTHWHILE", "_LEAST_SAVED_S"):
        monkeypatch.setattr(f"trainer_hooks.samples.zero_advantages.{name}", 0.0)
    job = job_with(dense, tmp_path / "job")
    with cells_of(job, tmp_path, "--use-kl-loss", "--ref-load", f"{job}/hf", cells=1, rollouts=5) as (group,):
        for rollout in range(5):
            group.async_train(rollout, rollout_data(group, 0))
    (hint,) = (text for text in caplog.messages if "A step takes" in text)
    assert re.search(rf"Add {LEAN} .* the reference pass, and the samples whose advantage is zero \(\d\d%", hint)
    assert "samples skipped" not in audit(read_events(tmp_path / "events.jsonl")).counts


def normalized(args, rewards):
    """Return the framework's own advantages for consecutive groups."""
    size = args.n_samples_per_prompt
    samples = [
        SimpleNamespace(get_reward_value=lambda _, x=x: x, index=i, group_index=i // size, rollout_id=None)
        for i, x in enumerate(rewards)
    ]
    return bare_manager(manager_class(), args).batch_builder._post_process_rewards(samples)[1]


@pytest.mark.parametrize("divides", [True, False])
def test_equal_rewards_count_as_equal_whatever_rounding_leaves(divides):
    rng, largest = random.Random(0), 0.0
    for size in (2, 3, 4, 5, 6, 7, 8, 12, 16, 24, 32, 64, 100):
        args = SimpleNamespace(advantage_estimator="grpo", rewards_normalization=True, grpo_std_normalization=divides)
        args.custom_reward_post_process_path = args.custom_convert_samples_to_train_data_path = None
        args.loss_type = "policy_loss"
        args.n_samples_per_prompt, args.rollout_batch_size = size, 200
        levels = [round(rng.uniform(-1, 1) * 10 ** rng.randint(-1, 2), 3) or 0.1 for _ in range(100)]
        # In the other groups, one reward is a thousandth larger.
        rewards = [x * (1 + 1e-3 * (differs and at == 0)) for differs in (0, 1) for x in levels for at in range(size)]
        advantages = normalized(args, rewards)
        batch = {"rewards": advantages, "raw_reward": rewards, "rollout_ids": list(range(len(rewards)))}
        assert zero_advantage_rows(args, batch) == set(range(100 * size)), f"in groups of {size}"
        largest = max(largest, *map(abs, advantages[: 100 * size]))
    assert largest > 0
