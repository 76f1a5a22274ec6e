"""K = 2 against the framework's own rollout function, over drawn rewards, statuses, filters, hooks and resumes.

The fake servers' tokens do not depend on the weights, as if those were frozen.
"""

import asyncio
import random
from collections import Counter
from dataclasses import replace
from itertools import chain

import fake_rollouts
import pytest
from fake_rollouts import Run, write_prompts

from trainer_hooks.frameworks.slime.rollouts.ahead import _Step

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(120)]
#: How often each function has seen each sample, and the groups of each call for all samples.
CALLS, PROCESSED = Counter(), []
CHANGES = [
    "--n-samples-per-prompt 2",
    "--n-samples-per-prompt 8",
    "--rollout-top-p 0.9",
    "--rollout-batch-size 2",
    "--rollout-max-response-len 11",
    "--rollout-stop z",
    "--rollout-seed 7",
    "--prompt-data {directory}/other.jsonl",
    "--rollout-max-prompt-len 99",
]


def chance(args, name, sample):
    """Return a number below 1 that depends on the trial and on the sample, but not on when it is asked for."""
    return random.Random(f"{args.trial}/{name}/{sample.prompt}/{sample.index}").random()


async def reward(args, sample):
    """Some verifiers are down, which rewards report in three ways."""
    if isinstance(sample, list):
        lengths = [one.response_length for one in sample]
        return [None if (own := await reward(args, one)) is None else own - max(lengths) for one in sample]
    CALLS["reward", sample.index] += 1
    await asyncio.sleep(random.SystemRandom().random() / 500)
    value = float(len(sample.response) + sample.metadata.get("bonus", 0) + len(sample.status.value))
    match int(chance(args, "reward", sample) * 40):
        case 0:
            sample.status = sample.Status.ABORTED
        case 1:
            sample.status, sample.remove_sample = sample.Status.FAILED, True
        case 2:
            return None
    return value


def masks_and_replaces(args, sample):
    CALLS["hook", sample.index] += 1
    mask = [0, *sample.loss_mask[1:]]
    return replace(sample, loss_mask=mask, metadata={"bonus": sample.metadata.get("bonus", 0) + 1})


async def marks_and_rewards(args, sample):
    match int(chance(args, "hook", sample) * 20):
        case 0:
            sample.status = sample.Status.ABORTED
        case 1:
            sample.reward = -1.0


def has_verdicts(args, group):
    return all(sample.reward is not None and sample.status != sample.Status.ABORTED for sample in group)


def keeps_by_chance(args, group):
    return chance(args, "filter", group[0]) < 0.6 and has_verdicts(args, group)


def keeps_in_waves(args, group):
    """The rate of passing jumps, so that more groups are open than the batches can take in time."""
    return group[0].group_index % 60 > 30 or group[0].group_index % 8 == 0


def removes_some(args, groups):
    for sample in chain(*groups):
        sample.remove_sample |= chance(args, "removal", sample) < 0.2


def records_all(args, groups, draw):
    PROCESSED.append([group[0].group_index for group in groups])


def row(sample):
    fields = "group_index prompt tokens response status reward loss_mask remove_sample metadata generate_function_path"
    return [getattr(sample, name) for name in fields.split()]


class Trial:
    """A few rollouts with a resume, for which the options may change."""

    rollouts, resume_at = 5, 2

    def __init__(self, seed, job, directory, monkeypatch):
        rng = random.Random(seed)
        self.seed, self.job, self.directory, self.monkeypatch = seed, job, directory, monkeypatch
        hooks = [
            f"--rollout-sample-hook-path {__name__}.{name}" for name in ("masks_and_replaces", "marks_and_rewards")
        ]
        optional = [
            "--group-rm",
            f"--rollout-sample-filter-path {__name__}.removes_some",
            *hooks,
        ]
        self.options = f"""--custom-rm-path {__name__}.reward --rollout-all-samples-process-path {__name__}.records_all
            --use-tis --num-rollout {self.rollouts} {" ".join(option for option in optional if rng.random() < 0.5)}"""
        self.change = " ".join(rng.sample(CHANGES, seed % 3)).format(directory=directory)
        self.context, self.aborts = rng.choice([999, 3 + 8, 3 + 13]), rng.choice([0, 0.1])
        self.surplus = rng.choice([4, 6, 8])
        write_prompts(directory / "other.jsonl", "n", 13)

    def start(self, ahead, more, **named):
        (directory := self.directory / str(ahead)).mkdir(exist_ok=True)
        run = Run(self.job, directory, self.monkeypatch, f"--max-rollouts-ahead {ahead} {self.options} {more}", **named)
        run.args.trial, run.servers.context, run.servers.aborts = self.seed, self.context, self.aborts * bool(ahead)
        run.servers.backend = (
            "sglang" if self.context == 999 else "megatron"
        )  # SGLang rejects what exceeds its context.
        return run

    def run(self, ahead, more=""):
        """Return the run and its batches."""
        CALLS.clear()
        PROCESSED.clear()
        first = self.start(ahead, more)
        batches = [first.rollout(number) for number in range(self.resume_at)]
        run = self.start(ahead, f"{more} {self.change}", events=first.events).resume(self.resume_at - 1)
        batches += [run.rollout(number) for number in range(self.resume_at, self.rollouts)]
        assert run.problems() == []
        return run, batches


def rows(batches):
    return [[(sample.index, *row(sample)) for sample in batch] for batch in batches]


def check_without_filter(trial):
    expected = rows(trial.run(0)[1]), dict(CALLS), list(PROCESSED)
    _, batches = trial.run(2)
    assert (rows(batches), dict(CALLS), PROCESSED) == expected
    assert any(len(set(sample.rollout_log_probs)) > 1 for sample in chain(*batches)) or trial.context < 12


def check_with_filter(trial, keeps):
    """Each group is compared with the same one of a run of the framework alone that has no filter."""
    trial.change = " ".join(one for one in CHANGES[2:4] if one in trial.change)  # They leave the groups as they are.
    more = f"--dynamic-sampling-filter-path {__name__}.{keeps.__name__} --over-sampling-batch-size {trial.surplus}"
    run, batches = trial.run(2, more)
    closed = list(chain(*PROCESSED))
    waiting = [group[0].group_index for group in chain(*run.source.rollouts.groups, getattr(run.source, "buffer", ()))]
    assert sorted(closed + waiting) == list(range(run.source.sample_group_index))
    trained = {sample.index: row(sample) for sample in chain(*batches)}
    assert [len(batch) for batch in batches[:2]] == [16, 16] and len(trained) == sum(map(len, batches))

    trial.aborts = 0.1 - trial.aborts
    again = trial.run(2, more)[1]
    assert rows(again) == rows(batches)
    assert [one.rollout_log_probs for one in chain(*again)] == [one.rollout_log_probs for one in chain(*batches)]

    alone = trial.start(0, "--rollout-batch-size 16")
    groups = []
    while len(groups) <= max(closed):
        alone.rollout(0)
        groups += alone.output.samples
    passing = [group for group in groups if group[0].group_index in closed and keeps(alone.args, group)]
    assert trained == {sample.index: row(sample) for sample in chain(*passing)}
    return run


@pytest.mark.parametrize("seed", range(9))
def test_the_same_samples_are_trained_with_the_same_rewards_and_masks(seed, dense, tmp_path, monkeypatch):
    check_without_filter(Trial(seed, dense, tmp_path, monkeypatch))


@pytest.mark.parametrize("seed", range(100, 106))
def test_a_filter_trains_each_group_that_passes_once_whatever_the_timing(seed, dense, tmp_path, monkeypatch):
    check_with_filter(
        Trial(seed, dense, tmp_path, monkeypatch), [has_verdicts, keeps_by_chance, keeps_in_waves][seed // 2 % 3]
    )


class LongTrial(Trial):
    rollouts, resume_at = 20, 7


@pytest.mark.parametrize("seed", [201, 204])
def test_the_slowest_groups_are_trained_too(seed, dense, tmp_path, monkeypatch):
    monkeypatch.setattr(fake_rollouts, "response_of", fake_rollouts.long_tailed)
    trial = LongTrial(seed, dense, tmp_path, monkeypatch)
    trial.context, trial.surplus = 999, 6
    run = check_with_filter(trial, keeps_by_chance)
    rollouts = run.source.rollouts
    assert max(map(rollouts.age, chain(*rollouts.groups))) <= 3 and max(rollouts.longest) == 24


@pytest.mark.parametrize("bug", ["rewards twice", "ignores changes", "loses the surplus"])
def test_planted_bugs_are_noticed(bug, dense, tmp_path, monkeypatch):
    finish, fill_batch = _Step._finish, _Step._fill_batch

    async def finish_twice(step, group):
        group = await finish(step, group)
        return [await step.module.generate_and_rm(step.args, one, step.state.sampling_params | seed) for one in group]

    async def fill_and_lose(step, queue, drops):
        batch, closed = await fill_batch(step, queue, drops)
        closed |= step.source.passed_groups
        step.source.passed_groups.clear()
        return batch, closed

    trial, seed = Trial(0, dense, tmp_path, monkeypatch), {"sampling_seed": 0}
    with pytest.raises(AssertionError):
        if bug == "rewards twice":
            monkeypatch.setattr(_Step, "_finish", finish_twice)
            check_without_filter(trial)
        elif bug == "ignores changes":
            monkeypatch.setattr("trainer_hooks.samples.ahead.changed_options", lambda *_: [])
            trial.change = "--rollout-seed 7"
            check_without_filter(trial)
        else:
            monkeypatch.setattr(_Step, "_fill_batch", fill_and_lose)
            check_with_filter(trial, keeps_by_chance)
