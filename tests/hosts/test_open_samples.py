"""Resumes with the samples that were drawn and not trained, with the framework's own data source and fake servers."""

import logging
import pickle
import tarfile
from itertools import chain
from pathlib import Path

import pytest
from fake_rollouts import AHEAD, FILTERED, PARTIAL, Run, write_prompts

from trainer_hooks.chaos.testbed import no_gpu

pytestmark = [pytest.mark.only("slime", "miles-rl", "miles-0.1", "miles"), pytest.mark.timeout(120)]
MODES = {"ahead": AHEAD, "filtered": FILTERED, "partial": PARTIAL}
CHANGES = ["--n-samples-per-prompt 8", "--rollout-top-p 0.95", "--prompt-data {other}"]
#: The changes that samples show without a digest. Only slime records anything for top-p.
VISIBLE_CHANGES = [change for change in CHANGES if no_gpu.FRAMEWORK == "slime" or "top-p" not in change]


@pytest.fixture
def start(dense, tmp_path, monkeypatch):
    other = write_prompts(tmp_path / "other.jsonl", "n", 23)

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
    wants_top_p = no_gpu.FRAMEWORK == "slime" and run.args.rollout_top_p < 1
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


def unpack(mode, directory):
    """Put the files that 5eb94af saved after rollout 1 into `directory`, and return their open groups by group index."""
    with tarfile.open(Path(__file__).with_name("stored") / f"5eb94af-{no_gpu.FRAMEWORK}.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    state = pickle.loads((directory / mode / "rollout/open_samples_1.pickle").read_bytes())
    assert state["format"] == 1
    return {group[0].group_index: group for group in chain(state["groups"].values(), *state["rollouts"]["groups"])}


@pytest.mark.only("slime", "miles-rl")
@pytest.mark.parametrize("mode", MODES)
def test_the_samples_that_5eb94af_saved_are_continued(start, tmp_path, warnings, mode):
    saved = {sample.index: sample for sample in chain(*unpack(mode, tmp_path).values())}
    run = start(MODES[mode], mode).resume(1)
    samples = list(chain(*run.source.buffer)) or run.rollout(2)
    begun = [(one, saved[one.index]) for one in samples if one.index in saved and saved[one.index].response_length]
    assert begun and all(new.rollout_log_probs[: old.response_length] == old.rollout_log_probs for new, old in begun)
    assert not any("drawn again" in line for line in warnings)
    run.rollouts(2 if run.source.buffer else 3, 6)


@pytest.mark.only("slime", "miles-rl")
@pytest.mark.parametrize(("mode", "change"), [*(("partial", one) for one in VISIBLE_CHANGES), ("filtered", CHANGES[0])])
def test_the_samples_that_5eb94af_saved_are_drawn_again_after_a_change(start, tmp_path, mode, change):
    saved = unpack(mode, tmp_path)
    run = start(f"{MODES[mode]} {change}", mode).resume(1)
    samples = run.rollout(2)
    assert len(samples) == 4 * run.args.n_samples_per_prompt
    assert all(is_shaped_by_its_options(run, sample) for sample in samples)
    drawn = start(f"{MODES[mode]} {change}", mode).resume(1).source.get_samples(len(saved))
    assert [group[0].group_index for group in drawn] == sorted(saved) and not any(group[0].tokens for group in drawn)
