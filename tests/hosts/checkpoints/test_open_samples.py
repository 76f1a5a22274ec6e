"""Resumes with the samples that were drawn and not trained, with the framework's own data source and fake servers."""

import asyncio
import inspect
import logging
import pickle
import re
import shutil
import tarfile
import threading
import tracemalloc
from itertools import chain
from pathlib import Path

import fake_rollouts
import numpy as np
import pytest
import torch
from fake_rollouts import AHEAD, FILTERED, PARTIAL, Run, write_prompts
from framework_modules import data_source_module, framework_module

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.frameworks.checkpoints import open_samples
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.seam.settings import Settings

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(120)]
MODES = {"ahead": AHEAD, "filtered": FILTERED, "partial": PARTIAL}
CHANGES = ["--n-samples-per-prompt 8", "--rollout-top-p 0.95", "--prompt-data {other}"]
#: The changes that samples show without a digest. Only slime records anything for top-p.


@pytest.fixture
def start(dense, tmp_path, monkeypatch):
    other = write_prompts(dense / "other.jsonl", "n", 23)

    def start(more, directory="run", **named):
        (tmp_path / directory).mkdir(exist_ok=True)
        return Run(dense, tmp_path / directory, monkeypatch, more.format(other=other), **named)

    return start


@pytest.fixture
def warnings(monkeypatch):
    """The plugin's warnings. The frameworks reset the handlers of the root logger."""
    handler, lines = logging.Handler(logging.WARNING), []
    handler.emit = lambda record: lines.append(record.getMessage())
    monkeypatch.setattr(logging.getLogger("trainer_hooks"), "handlers", [handler])
    return lines


def is_shaped_by_its_options(run, sample):
    has_top_p = getattr(sample, "rollout_top_p_token_offsets", None) is not None
    wants_top_p = run.args.rollout_top_p < 1
    is_whole = not has_top_p or len(sample.rollout_top_p_token_offsets) == sample.response_length + 1
    return sample.prompt in {one.prompt for one in run.source.dataset.samples} and has_top_p == wants_top_p and is_whole


@pytest.mark.parametrize("change", [*CHANGES, "--rollout-batch-size 2"])
def test_a_partial_rollout_draws_its_open_groups_again_after_a_change(start, warnings, change):
    first = start(PARTIAL)
    first.servers.held = ("q01", "q07", "q12", "q15")
    trained = [*first.rollout(0), *first.rollout(1)]
    waiting = {group[0].group_index: group[0].prompt for group in first.source.buffer}
    end = first.source.sample_group_index
    run = start(f"{PARTIAL} {change}").resume(1)
    if "batch" in change:  # It does not shape the samples.
        assert [group[0].tokens for group in run.source.buffer] == [group[0].tokens for group in first.source.buffer]
    else:
        assert warnings == [f"{len(waiting)} open groups are drawn again, because of changes to {change.split()[0]}."]
    for sample in run.rollout(2):
        assert is_shaped_by_its_options(run, sample)
    drawn = start(f"{PARTIAL} {change}").resume(1).source.get_samples(len(waiting) + 1)
    assert sorted(group[0].group_index for group in drawn) == sorted([*waiting, end])
    assert not {sample.index for sample in trained} & {sample.index for sample in chain(*drawn)}
    assert "data" in change or all(group[0].prompt == waiting[group[0].group_index] for group in drawn[:-1])


@pytest.mark.parametrize("change", [*CHANGES, "--rollout-batch-size 2"])
def test_rollouts_ahead_resume_after_a_change_as_the_synchronous_run_does(start, warnings, change):
    """The open rollouts span the end of an epoch."""
    start("", "alone").rollouts(3)
    expected = start(change, "alone").resume(2).rollouts(3, 6)
    (first := start(AHEAD)).rollouts(3)
    warnings.clear()
    batches = start(f"{AHEAD} {change}", events=first.events).resume(2).rollouts(3, 6)
    assert [[row[:-1] for row in batch] for batch in batches] == [[row[:-1] for row in batch] for batch in expected]
    assert warnings == [f"8 open groups are drawn again, because of changes to {change.split()[0]}."]


@pytest.mark.parametrize("change", [CHANGES[0], "--max-rollouts-ahead 1", "--max-rollouts-ahead 0"])
def test_the_surplus_of_a_filter_is_drawn_again_without_the_groups_between(start, change):
    (first := start(FILTERED)).rollouts(2)
    waiting = [group[0].group_index for group in first.source.rollouts.groups[0]]
    end = first.source.sample_group_index
    assert waiting != list(range(waiting[0], end))
    drawn = start(f"{FILTERED} {change}").resume(1).source.get_samples(len(waiting) + 1)
    assert [group[0].group_index for group in drawn] == [*waiting, end]
    start(f"{FILTERED} {change}", events=first.events).resume(1).rollouts(2, 5)


#: The options that the frameworks read for a rollout, and that do not shape a saved sample or do so through the prompts.
NOT_IN_THE_DIGEST = """buffer_filter_path ci_test dump_details dynamic_sampling_filter_path hf_checkpoint input_key label_key
    load metadata_key miles_router_middleware_paths moe_router_topk multimodal_keys num_layers opd_top_k_strategy
    over_sampling_batch_size rollout_all_samples_process_path rollout_batch_size rollout_global_dataset
    rollout_max_prompt_len rollout_num_gpus rollout_num_gpus_per_engine rollout_sample_filter_path router_policy
    save tool_key use_miles_router buffer_sort_by_staleness rollout_data_transport rollout_external
    rollout_health_check_timeout score_centering_top_k"""


def test_the_digest_has_every_other_option_that_the_framework_reads(start):
    run = start(PARTIAL)
    source = inspect.getsource(run.module) + inspect.getsource(data_source_module())
    read = {
        name
        for name in re.findall(r'(?:\bargs\.|attr\(args, ")(\w+)', source)
        if not name.startswith(("eval_", "sglang_"))
    }
    assert read - run.source.rollouts.digest.keys() - set(NOT_IN_THE_DIGEST.split()) == set() and len(read) > 30


def test_a_resume_gets_each_buffered_group_once(start):
    first = start(PARTIAL)
    first.servers.held = ("q01", "q07", "q12", "q15")
    first.rollouts(2)
    buffered = [(group[0].index, group[0].tokens) for group in first.source.buffer]
    assert (
        buffered and [(group[0].index, group[0].tokens) for group in start(PARTIAL).resume(1).source.buffer] == buffered
    )


async def one_straggler(args, sample, sampling_params):
    while sample.group_index == 0 and not Path(args.save, "go").exists():
        await asyncio.sleep(0.01)
    return await framework_module("rollout.sglang_rollout").generate(args, sample, sampling_params)


@pytest.mark.only("slime")
@pytest.mark.parametrize("is_first_alone", [False, True])
def test_a_fully_asynchronous_rollout_loses_and_repeats_no_group(start, monkeypatch, is_first_alone):
    """With the plugin, a save does not wait for the straggler. slime alone saves the groups that its worker has finished."""
    module = framework_module("rollout.fully_async_rollout")
    monkeypatch.setattr(module, "discard_rollout_group", module.discard_rollout_group)  # This undoes the patch.
    more = f"""--rollout-function-path {module.__name__}.generate_rollout_fully_async --sglang-server-concurrency 16
        --custom-generate-function-path {__name__}.one_straggler --dynamic-sampling-filter-path fake_rollouts.keeps_some"""

    def launch(has_cells):
        run = start(more)
        if has_cells:
            run.args.num_trainer_cells = 1
            run.args.data_source_path = Settings(run.args).given_data_source_path or run.args.data_source_path
            open_samples.keep_open_samples(run.args)
            run.source = open_samples.data_source(run.args)
        return run

    def train(run, number):
        samples = list(flattened(module.generate_rollout_fully_async(run.args, number, run.source).samples))
        getattr(run.source, "release", list)(samples)
        return [sample.group_index for sample in samples[::4]]

    first = launch(not is_first_alone)
    go = Path(first.args.save, "go")
    if is_first_alone:
        go.touch()
    trained = train(first, 0) + train(first, 1)
    assert wait_until(first.source.consumers["fully_async"].queue_size, 60, 0.01)
    first.source.save(1)
    getattr(first.source, "finish_save", list)()
    go.touch()
    first.source.close()
    assert (0 in trained) == is_first_alone

    (second := launch(True).resume(1)).source.save(1)
    second.source.finish_save()
    last = launch(True).resume(1)
    assert not {group[0].group_index for group in last.source.buffer} & set(trained)
    dropped = set(range(min(trained[4:]))) - {0, *trained}
    assert dropped and not dropped & {group[0].group_index for group in last.source.buffer}
    trained += [index for number in range(2, 6) for index in train(last, number)]
    last.source.close()
    passing = [index for index in range(first.source.sample_group_index) if index % 5 in (0, 3)]
    assert len(set(trained)) == len(trained) and set(passing) <= set(trained)


def test_saving_neither_copies_the_replayed_experts_nor_waits_for_the_disk(start, monkeypatch):
    (run := start(AHEAD)).rollouts(1)
    samples = list(chain(*chain(*run.source.rollouts.groups)))
    for sample in samples:
        experts = np.full((500, 48, 8), sample.index, np.int32)
        sample.rollout_routed_experts = torch.from_numpy(experts)
    write, disk = open_samples.write_open_samples, threading.Event()
    with monkeypatch.context() as patched:
        patched.setattr(
            open_samples,
            "write_open_samples",
            lambda *given: ("samples" not in given[1] or disk.wait(60)) and write(*given),
        )
        tracemalloc.start()
        run.source.save(0)
        assert run.source._writer.is_alive()
        expected = [list(sample.tokens) for sample in samples]
        samples[0].tokens += [7]
        disk.set()
        run.source.finish_save()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < len(samples) * experts.nbytes / 10
    loaded = list(chain(*chain(*start(AHEAD).resume(0).source.rollouts.groups)))
    assert [sample.tokens for sample in loaded] == expected
    for new, old in zip(loaded, samples, strict=True):
        assert type(new.rollout_routed_experts) is type(old.rollout_routed_experts)
        assert np.array_equal(new.rollout_routed_experts, old.rollout_routed_experts)


@pytest.mark.parametrize("fault", ["full disk", "lock in a sample"])
def test_samples_that_could_not_be_saved_are_drawn_again(start, monkeypatch, warnings, fault):
    def dump(state, file, protocol):
        if "samples" in state:
            raise OSError(28, "No space left on device")
        file.write(pickle.dumps(state))

    expected = start("", "alone").rollouts(4)
    first = start(AHEAD)
    first.rollouts(2)
    with monkeypatch.context() as patched:
        if fault == "full disk":
            patched.setattr(pickle, "dump", dump)
        else:
            first.source.rollouts.groups[0][0][0].metadata["lock"] = threading.Lock()
        first.source.save(1)
        first.source.finish_save()
    assert not list(Path(first.args.save).glob("rollout/*.partial"))
    batches = start(AHEAD, events=first.events).resume(1).rollouts(2, 4)
    assert [[row[:-1] for row in batch] for batch in batches] == [[row[:-1] for row in batch] for batch in expected[2:]]
    assert "8 open groups are drawn again, because their samples were not saved." in warnings


@pytest.mark.parametrize(
    ("more", "field", "value"),
    [
        ("", "reward", float("nan")),
        ("", "reward", np.float32("inf")),
        ("", "reward", torch.tensor(float("nan"))),
        ("--reward-key score", "reward", {"score": float("nan")}),
        ("", "rollout_log_probs", [float("nan")]),
    ],
    ids=["float", "numpy", "tensor", "dict", "logprob"],
)
def test_open_samples_are_drawn_again_if_one_has_a_number_that_is_not_finite(start, warnings, more, field, value):
    """Otherwise every resume would fail on the same sample."""
    expected = start("", "alone").rollouts(4)
    (first := start(more := f"{AHEAD} {more}")).rollouts(2)
    setattr(first.source.rollouts.groups[0][0][0], field, value)
    first.source.save(1)
    first.source.finish_save()
    batches = start(more, events=first.events).resume(1).rollouts(2, 4)
    assert [[row[:-1] for row in batch] for batch in batches] == [[row[:-1] for row in batch] for batch in expected[2:]]
    assert "8 open groups are drawn again, because one has a number that is not finite." in warnings


def test_the_files_go_when_their_checkpoints_do(start):
    run = start(AHEAD)
    saved = Path(run.args.save)
    for number in range(6):
        run.rollout(number)
        if number != 4:  # The checkpoint of an asynchronous script can follow the next rollout.
            (saved / f"iter_{number:07d}").mkdir()
        if number in (2, 3):
            shutil.rmtree(saved / f"iter_{number - 1:07d}")
    assert sorted(path.stem[-1] for path in saved.glob("rollout/open_samples_*")) == list("0345")


class OwnSource:
    """A data source that has none of the attributes of the framework's."""

    def __init__(self, args):
        self.inner = data_source_module().RolloutDataSourceWithBuffer(args)

    def get_samples(self, num_samples):
        return self.inner.get_samples(num_samples)

    def add_samples(self, samples):
        self.inner.add_samples(samples)

    def save(self, rollout_id):
        self.inner.save(rollout_id)

    def load(self, rollout_id=None):
        self.inner.load(rollout_id)


@pytest.mark.parametrize(("change", "kept"), [("--rollout-top-p 0.95", 8), ("--n-samples-per-prompt 8", 0)])
def test_a_source_that_cannot_rewind_gets_back_the_groups_that_still_fit(start, warnings, change, kept):
    more = f"{AHEAD} --data-source-path {__name__}.OwnSource"
    start(more).rollouts(2)
    warnings.clear()
    run = start(f"{more} {change}").resume(1)
    assert warnings == [f"{kept} of 8 open groups are drawn again, because of changes to {change.split()[0]}."]
    samples = run.rollout(2)
    assert samples[0].group_index == 16 - kept and len(samples) == 4 * run.args.n_samples_per_prompt


def unpack(mode, directory):
    """Put the files that 5eb94af saved after rollout 1 into `directory`, and return their open groups by group index."""
    with tarfile.open(Path(__file__).parents[1] / "stored" / "5eb94af-slime.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    state = pickle.loads((directory / mode / "rollout/open_samples_1.pickle").read_bytes())
    assert state["format"] == 1
    return {group[0].group_index: group for group in chain(state["groups"].values(), *state["rollouts"]["groups"])}


@pytest.mark.parametrize("mode", MODES)
def test_the_samples_that_5eb94af_saved_are_continued(start, tmp_path, warnings, mode):
    saved = {sample.index: sample for sample in chain(*unpack(mode, tmp_path).values())}
    run = start(MODES[mode], mode).resume(1)
    samples = list(chain(*run.source.buffer)) or run.rollout(2)
    begun = [(one, saved[one.index]) for one in samples if one.index in saved and saved[one.index].response_length]
    assert begun and all(new.rollout_log_probs[: old.response_length] == old.rollout_log_probs for new, old in begun)
    assert not any("drawn again" in line for line in warnings)
    run.rollouts(2 if run.source.buffer else 3, 6)


@pytest.mark.parametrize(("mode", "change"), [*(("partial", one) for one in CHANGES), ("filtered", CHANGES[0])])
def test_the_samples_that_5eb94af_saved_are_drawn_again_after_a_change(start, tmp_path, mode, change):
    saved = unpack(mode, tmp_path)
    run = start(f"{MODES[mode]} {change}", mode).resume(1)
    samples = run.rollout(2)
    assert len(samples) == 4 * run.args.n_samples_per_prompt
    assert all(is_shaped_by_its_options(run, sample) for sample in samples)
    drawn = start(f"{MODES[mode]} {change}", mode).resume(1).source.get_samples(len(saved))
    assert [group[0].group_index for group in drawn] == sorted(saved) and not any(group[0].tokens for group in drawn)


def unpack_format_2(release, mode, directory):
    """Put the files that a release saved into `directory`. Return their rollout and the saved `vars` of `OpenRollouts`."""
    with tarfile.open(Path(__file__).parents[1] / "stored" / f"{release}-slime.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    (path,) = (directory / mode).glob("rollout/open_samples_*.pickle")
    stream, arrays = pickle.loads(path.read_bytes())["samples"]
    groups, rollouts, _ = pickle.loads(stream, buffers=arrays)
    return int(path.stem.rpartition("_")[2]), rollouts | {"groups": rollouts["groups"] or [list(groups.values())]}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "release", ["24cfd57", "373a6b7", *(pytest.param(name, marks=pytest.mark.slow) for name in ("1898d3d", "348bd976"))]
)
def test_the_samples_that_a_release_saved_in_format_2_are_continued(start, tmp_path, warnings, release, mode):
    number, rollouts = unpack_format_2(release, mode, tmp_path)
    saved = {sample.index: sample for sample in chain(*chain(*rollouts["groups"]))}
    run = start(MODES[mode], mode).resume(number)
    samples = list(chain(*run.source.buffer)) or run.rollout(2)
    begun = [(one, saved[one.index]) for one in samples if one.index in saved and saved[one.index].response_length]
    assert begun and all(new.rollout_log_probs[: old.response_length] == old.rollout_log_probs for new, old in begun)
    assert not any("drawn again" in line for line in warnings)
    run.rollouts(2 if run.source.buffer else 3, 6)


def test_no_group_that_24cfd57_had_set_aside_is_lost(start, tmp_path, monkeypatch, warnings):
    monkeypatch.setattr(fake_rollouts, "response_of", fake_rollouts.long_tailed)
    number, rollouts = unpack_format_2("24cfd57", "set_aside", tmp_path)
    (groups,) = rollouts["groups"]
    late = [group for group in groups if group[0].index in rollouts["late"]]
    assert {any(sample.response_length for sample in group) for group in late} == {False, True}  # Both kinds.
    run = start(f"{FILTERED} --num-rollout 50", "set_aside").resume(number)
    trained = [row[0] for batch in run.rollouts(number + 1, number + 5) for row in batch]
    passing = {sample.index for group in groups if fake_rollouts.keeps_some(run.args, group) for sample in group}
    saved = {sample.index for sample in chain(*groups)}
    assert sorted(index for index in trained if index in saved) == sorted(passing)
    assert passing & set(rollouts["late"]) and saved <= set(fake_rollouts.REWARDED) | passing
    assert not any("drawn again" in line for line in warnings)


def test_the_surplus_that_5eb94af_saved_does_not_enlarge_a_batch_without_the_filter(start, tmp_path):
    saved = unpack("filtered", tmp_path)
    batches = start(AHEAD, "filtered").resume(1).rollouts(2, 4)
    assert [row[0] // 4 for batch in batches for row in batch[::4]] == sorted(saved)[:8] and len(batches[0]) == 16


def test_open_rollouts_are_trained_when_no_prompt_can_run_ahead(start, tmp_path):
    saved = unpack("ahead", tmp_path)
    run = start(AHEAD, "ahead").resume(1)
    stored = pickle.loads((tmp_path / "ahead/rollout/open_samples_1.pickle").read_bytes())["rollouts"]["lengths"]
    rollouts = run.source.rollouts
    for groups, steps in zip(rollouts.groups, stored, strict=True):
        histories = [rollouts.history[str(sample.index)] for sample in chain(*groups)]
        assert [list(step) for step in zip(*histories, strict=True)] == steps
    for prompt in run.source.dataset.samples:
        prompt.generate_function_path = "slime.rollout.sglang_rollout.generate"
    assert [row[0] // 4 for batch in run.rollouts(2, 5) for row in batch[::4]] == [*sorted(saved), 16, 17, 18, 19]
