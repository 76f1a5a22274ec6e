"""`--max-rollouts-ahead` with the framework's own parser, data source, `generate` and rewards. The server is a fake."""

import asyncio
import pkgutil
import warnings
from dataclasses import replace
from itertools import chain
from types import SimpleNamespace

import fake_rollouts
import pytest
import torch
from fake_rollouts import AHEAD, FILTERED, REWARDED, Run, parsed, reward
from framework_modules import framework_module

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.checkpoints.open_samples import keep_open_samples
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.slime.rollouts.early_position import with_early_position

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(120)]


async def reward_that_hangs_in_rollout_2(args, sample):
    if sample.index >= 2 * 16:
        await asyncio.Event().wait()
    return await reward(args, sample)


async def reward_that_fails(args, sample):
    """The verifier is unreachable for one sample."""
    if sample.index == 5:
        sample.status = {"aborted": sample.Status.ABORTED, "failed": sample.Status.FAILED}.get(
            args.failure, sample.status
        )
        return None if args.failure == "none" else 0.0
    return 1.0


def has_verdicts(args, group):
    return all(sample.reward is not None and sample.status != sample.Status.ABORTED for sample in group)


def keeps_all_from_group_40(args, group):
    return group[0].group_index >= 40 or group[0].group_index % 10 == 0


def prefers_some(args, group):
    verdict = framework_module("rollout.filter_hub.base_types").DynamicFilterOutput
    return verdict(keep=group[0].group_index % 4 == 0, keep_when_insufficient=True)


async def episode(args, sample, sampling_params):
    return await framework_module("rollout.sglang_rollout").generate(args, sample, sampling_params)


async def two_turns(args, sample, sampling_params):
    sample = await episode(args, sample, sampling_params | {"max_new_tokens": 5})
    sample.append_response_tokens(args, tokens=[7, 8], trainable=False, text="??")
    sample.status = sample.Status.PENDING
    return await episode(args, sample, dict(sampling_params))


@pytest.fixture
def start(dense, tmp_path, monkeypatch):
    return lambda more: Run(dense, tmp_path, monkeypatch, more)


def without_versions(batches):
    return [[row[:-1] for row in batch] for batch in batches]


def ages(batches):
    return {number + 1 + int(logprob) for number, batch in enumerate(batches) for row in batch for logprob in row[-1]}


@pytest.mark.parametrize("more", ["", "--group-rm"])
@pytest.mark.parametrize(("backend", "context"), [("sglang", 999), ("megatron", 999), ("megatron", 3 + 8)])
def test_samples_end_as_in_the_synchronous_run(start, caplog, monkeypatch, more, backend, context):
    """The end of text, a stop string, a character, the limit and the context fall on and across cuts."""
    monkeypatch.setattr(
        "trainer_hooks.samples.ahead.logger.handlers", [caplog.handler]
    )  # The frameworks reset the root's.
    run = start(more)
    run.servers.backend, run.servers.context = backend, context
    expected = run.rollouts(6)
    run = start(f"{AHEAD} {more}")
    run.servers.backend, run.servers.context = backend, context
    batches = run.rollouts(6)
    assert without_versions(batches) == without_versions(expected)
    assert max(len(row[1]) for row in chain(*batches)) <= context
    assert ages(batches) == {0, 1, 2} and sorted(REWARDED) == list(range(6 * 16))
    assert run.output.metrics["rollout/staleness_max"] == 2 and "the KV caches hold 80" in caplog.text
    assert run.args.eval_function_path == f"{FRAMEWORK}.rollout.sglang_rollout.generate_rollout"


@pytest.mark.parametrize("prompts", [1, 3, 6])
def test_a_dataset_smaller_than_a_batch_fills_every_batch_epoch_by_epoch(start, tmp_path, prompts):
    data = fake_rollouts.write_prompts(tmp_path / "few.jsonl", count=prompts)
    run = start(f"{AHEAD} --prompt-data {data} --rollout-batch-size 8")
    batches = [run.rollout(number)[:: run.args.n_samples_per_prompt] for number in range(5)]
    assert [len(groups) for groups in batches] == [8] * 5 and run.problems() == []
    drawn = [sample.prompt for sample in chain(*batches)]
    assert all(len(set(drawn[first : first + prompts])) == prompts for first in range(0, 40 - prompts, prompts))


@pytest.mark.parametrize("backend", ["sglang", "megatron"])
@pytest.mark.parametrize("end", [fake_rollouts.END, "</é>".encode()], ids=["eos", "string"])
def test_an_end_at_any_place_gets_the_status_of_the_synchronous_run(start, monkeypatch, backend, end):
    """SGLang says `length` for an end on the last token of a quota, or of the whole response."""
    monkeypatch.setattr(
        fake_rollouts, "response_of", lambda prompt, seed: b"a" * (int(prompt[1:]) + seed % 4 * 2) + end
    )
    found = []
    for more in ("", AHEAD):
        run = start(more)
        run.servers.backend = backend
        found.append(without_versions(run.rollouts(6)))
    assert found[0] == found[1]
    ended = {(len(row[1]) - 3, row[3]) for row in chain(*found[1]) if bytes(row[1]).endswith(end)}
    assert {(8, "completed"), (16, "completed"), (24, "truncated" if backend == "sglang" else "completed")} <= ended


def test_a_response_that_is_cut_where_sglang_takes_no_prompt_is_truncated(start, monkeypatch):
    monkeypatch.setattr(fake_rollouts, "response_of", lambda *_: b"a" * 99)
    run = start(f"{AHEAD} --rollout-max-response-len 12")
    run.servers.context = 3 + 12
    assert {(len(row[1]) - 3, row[3]) for row in chain(*run.rollouts(3))} == {(8, "truncated"), (10, "truncated")}


@pytest.mark.parametrize("more", [AHEAD, FILTERED], ids=["plain", "filtered"])
def test_timing_aborts_and_a_resume_change_nothing(start, more):
    expected = start(more).rollouts(6)
    run = start(more)
    run.servers.aborts = 0.1
    first = run.rollouts(4)
    run = start(more)
    run.source.load(1)
    assert first == expected[:4] and run.rollouts(2, 6) == expected[2:]


def test_a_reward_that_hangs_holds_up_no_earlier_rollout_and_loses_nothing(start):
    expected = start(AHEAD).rollouts(6)
    first = start(f"{AHEAD} --custom-rm-path {__name__}.reward_that_hangs_in_rollout_2").rollouts(2)
    run = start(AHEAD)
    run.source.load(1)
    assert first + run.rollouts(2, 6) == expected


def test_a_filter_carries_its_surplus_and_the_audit_misses_no_group(start):
    run = start(FILTERED)
    batches = run.rollouts(6)
    records = [event["ahead"] for event in run.events if event.kind == "weight_versions"]
    assert all(row[0] // 4 % 5 in (0, 3) for row in chain(*batches)) and ages(batches) == {0, 1, 2}
    assert sorted(REWARDED) == sorted(set(REWARDED)) and all(record["carried"] for record in records)
    lost = records[2]["carried"].pop(0)
    assert run.problems() == [f"1 samples of rollout 2 are neither trained nor abandoned, such as {lost}"]
    records[2]["carried"].append(lost)
    records[3]["opened"][0][1].remove(lost)
    assert run.problems() == [f"rollout 3 opens again without sample {lost}"]


def test_groups_that_pass_and_wait_too_long_start_again(start):
    run = start(f"{FILTERED} --dynamic-sampling-filter-path {__name__}.keeps_all_from_group_40 --num-rollout 9")
    batches = run.rollouts(9)
    assert max(ages(batches)) == 2 and len(REWARDED) > len(set(REWARDED))
    trained = {row[0] // 4 for row in chain(*batches)}
    waiting = {group[0].group_index for group in run.source.rollouts.groups[0]}
    assert trained | waiting == {0, 10, 20, 30, *range(40, run.source.sample_group_index)} and len(trained) == 9 * 4


def test_a_filter_with_a_fallback_drops_no_more_than_the_surplus(start):
    run = start(f"{FILTERED} --dynamic-sampling-filter-path {__name__}.prefers_some")
    run.rollouts(3)
    assert max(len(event["ahead"]["abandoned"]) for event in run.events if event.kind == "weight_versions") == 2 * 4


@pytest.mark.parametrize(("failure", "is_trained"), [("aborted", False), ("failed", True), ("none", False)])
def test_a_sample_whose_reward_fails_is_not_generated_further(start, failure, is_trained):
    more = f"--custom-rm-path {__name__}.reward_that_fails --dynamic-sampling-filter-path {__name__}.has_verdicts"
    found = []
    for options in (more, f"{AHEAD} {more}"):
        run = start(options)
        run.args.failure = failure
        found.append([row[:-1] for row in chain(*run.rollouts(3)) if row[0] == 5])
    assert found[0] == found[1] and bool(found[0]) == is_trained


@pytest.mark.parametrize(("surplus", "warns"), [(16, True), (4, False)])
def test_a_surplus_that_would_be_faster_gets_a_warning(start, monkeypatch, caplog, surplus, warns):
    monkeypatch.setattr("trainer_hooks.samples.ahead.logger.handlers", [caplog.handler])
    lengths = lambda prompt, seed: b"a" * (23 if prompt.endswith((b"1", b"5")) else 2) + fake_rollouts.END  # noqa: E731
    monkeypatch.setattr(fake_rollouts, "response_of", lengths)
    start(f"{AHEAD} --over-sampling-batch-size {surplus}").rollouts(6)
    assert ("dropping the slowest groups" in caplog.text) == warns


@pytest.mark.parametrize(("before", "after"), [(2, 0), (2, 1), (2, 3), (0, 2)])
def test_a_run_resumes_with_another_limit(start, before, after):
    expected = start("").rollouts(6)
    first = start(f"--max-rollouts-ahead {before} --use-tis").rollouts(2)
    run = start(f"--max-rollouts-ahead {after} --use-tis")
    run.source.load(1)
    batches = first + run.rollouts(2, 6)
    assert without_versions(batches) == without_versions(expected) and max(ages([[], [], *batches[2:]])) == after


@pytest.mark.parametrize(
    "more", [f"--custom-generate-function-path {__name__}.episode", '--multimodal-keys {"image":"images"}']
)
def test_what_cannot_be_continued_gets_one_warning_and_the_frameworks_function(dense, more):
    with warnings.catch_warnings(record=True, action="always") as warned:
        args = parsed(dense, f"{FILTERED} {more}")
    assert sum("--max-rollouts-ahead has no effect" in str(one.message) for one in warned) == 1
    alone = parsed(dense, more)
    assert (args.rollout_function_path, args.data_source_path) == (alone.rollout_function_path, alone.data_source_path)


def test_episodes_of_two_turns_with_group_rewards_are_those_of_the_synchronous_run(start):
    more = f"--custom-generate-function-path {__name__}.two_turns --group-rm"
    assert start(f"{AHEAD} {more}").rollouts(2) == start(more).rollouts(2)


def test_prompts_that_bring_their_own_generate_function_run_as_without_the_option(start):
    expected = start("").rollouts(3)
    run = start(AHEAD)
    for prompt in run.source.dataset.samples:
        prompt.generate_function_path = f"{__name__}.episode"
    with pytest.warns(UserWarning, match="has no effect"):
        assert run.rollouts(3) == expected
    for prompt in run.source.dataset.samples[::2]:  # The others can now run ahead.
        prompt.generate_function_path = None
    assert ages([[], [], [], *run.rollouts(3, 6)]) == {0, 1, 2}


def test_servers_that_abort_everything_end_the_run(start):
    run = start(f"{AHEAD} --rollout-batch-size 2 --num-rollout 1")
    run.servers.aborts = 1.0
    with pytest.raises(RuntimeError, match="the servers have aborted sample"):
        run.rollouts(1)
    run.module.run(asyncio.sleep(0.5))  # The other samples fail too, while the fake server is there.


def test_a_partial_rollout_resumes_with_its_buffer(start):
    source = start("--partial-rollout").source
    _, aborted = source.get_samples(2)
    aborted[0].tokens = [7]
    source.add_samples([aborted])
    source.save(0)
    source.finish_save()
    source = start("--partial-rollout").source
    source.load(0)
    assert [(group[0].group_index, group[0].tokens) for group in source.get_samples(2)] == [(1, [7]), (2, [])]


@pytest.mark.parametrize("group_size", [4, 2])
def test_a_fully_asynchronous_rollout_resumes_with_its_prompts_in_flight(start, group_size):
    """Of four groups, 2 is trained, 1 is put back, and 0 runs. Nothing holds 3."""
    args = start("").args
    vars(args).update(rollout_function_path="rollout.fully_async_rollout.f", num_trainer_cells=1)
    keep_open_samples(args)
    source = pkgutil.resolve_name(args.data_source_path)(args)
    groups = source.get_samples(4)[:3]
    source.add_samples([groups[1]])
    groups[0][0].tokens = [7]

    class Manager(SimpleNamespace):
        def _get_rollout_data(self, rollout_id):
            return [replace(sample) for sample in flattened(groups[2])], None

    with_early_position(Manager)(args=args, data_source=source)._get_rollout_data(0)
    source.finish_save()
    args.n_samples_per_prompt = group_size
    source = pkgutil.resolve_name(args.data_source_path)(args)
    source.load(0)
    found = [(group[0].group_index, group[0].tokens, len(group)) for group in source.get_samples(4)]
    assert found == [(index, [], group_size) for index in (0, 1, 3, 4)]


def test_the_effective_sample_size_is_among_the_metrics_of_tis(start):
    args = start(AHEAD).args
    old = torch.tensor([0.5, 1.0, 4.0]).log()
    given = dict(pg_loss=torch.ones(3), train_log_probs=[old], rollout_log_probs=[0 * old], loss_masks=[torch.ones(3)])
    loss, _, metrics = pkgutil.resolve_name(args.custom_tis_function_path)(args=args, **given)
    assert loss.tolist() == pytest.approx([0.5, 1.0, 2.0]) and "tis_clipfrac" in metrics
    assert metrics["ess"].tolist() == pytest.approx([3.5**2 / (3 * 5.25)] * 3)


def test_what_cannot_work_is_rejected_at_once(dense):
    wrong = "--partial-rollout --rollout-prefix-cache-versions 3"
    with pytest.raises(ConfigError) as error:
        parsed(dense, f"--max-rollouts-ahead 2 {wrong} --rollout-function-path {__name__}.episode", "train_async.py")
    names = ["--use-tis or --use-rollout-logprobs", *wrong.split()[:2], "train.py", "episode"]
    assert len(error.value.problems) == len(names) and all(name in str(error.value) for name in names)
