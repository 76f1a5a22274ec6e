"""`megatron-rollout report` on the output directory of a single run."""

import json

import pytest
from written_trials import (
    HOST,
    PATH,
    PLANTED,
    PROMPT,
    SECRET,
    damage,
    write_events,
    write_facts,
    write_metrics,
)

from tests.browser.written_runs import WrittenRun
from trainer_hooks.frameworks.launcher import run_facts
from trainer_hooks.report import run_report
from trainer_hooks.report import trial_report as report
from trainer_hooks.samples.zero_advantages import HAS_OMITTED, OF_TRAINED, SAVED_RATIO, SAVED_TIME


def test_the_output_directory_of_any_run_gets_a_page_without_its_texts(trial, capsys):
    run = trial / "live"
    write_events(run, kill=True)
    (run / run_facts.FACTS_FILE).unlink()
    write_facts(run, scratch_dir=None, output_dir=str(run))
    mismatch = f"train/train_rollout_logprob_abs_diff{OF_TRAINED}"
    write_metrics(run, **{SAVED_TIME: 41.0, SAVED_RATIO: 0.2, mismatch: 0.03})
    assert report.main([str(run)]) == 0
    page = capsys.readouterr().out
    for text in (
        "8 x NVIDIA H200",
        "| Progress | finished; launches: 1, rollouts: 3 |\n| Audit | clean |\n| Samples | 6, of which 0 were omitted |",
        "| Deaths | 1 x trainer cell (exit) |",
        "2 of 3 rollouts were lean; the launch of rollout 2 had saved about 41.0 s by then, and ran 1.20 times as fast",
        "| Reward | 0 at first, 0.5 at last, and 0.25 on average |\n| Logprob difference | 0.03 at first",
    ):
        assert text in page
    assert [text for text in (SECRET, PROMPT, HOST, PATH, str(trial.parent)) if text in page] == []
    assert "- Lean steps in the run `live`: 2 of 3 rollouts were lean" in report.page(trial)


def test_the_setup_is_recorded_before_the_run_has_created_its_directory(tmp_path):
    (tmp_path / "runs").mkdir()
    write_facts(run := tmp_path / "runs/new", scratch_dir=None, output_dir=str(run))
    assert run_report.facts_of(run)["layout"]["TP"] == 4


def test_a_live_run_that_has_rolled_back_is_reported_as_it_stands(trial, capsys):
    run = trial / "cells"
    write_events(run, finished=False)
    write_metrics(run)
    with (run / "metrics.jsonl").open("a") as file:
        file.write(json.dumps({"rollout_id": 1, HAS_OMITTED: 0}) + '\n{"rollout_id": 2, "torn')
    assert report.main([str(run)]) == 0
    page = capsys.readouterr().out
    assert "silent since 2023-11-14 22:13:50 UTC; launches: 1, rollouts: 3 |\n| Audit | clean" in page
    assert "no rollout was lean" in page
    write_events(run, trains_twice=True)
    assert "| Audit | **problems: " in run_report.run_page(run)
    damage(run / "events.jsonl")
    assert report.main([str(run)]) == 2 and "cannot be read" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("ending", "shown"),
    [
        (dict(outcome="stopped", cause="SIGTERM", saved=1), "stopped (SIGTERM), and saved up to rollout 1"),
        (dict(outcome="failed", cause=f"KeyError: {PLANTED}"), "failed (KeyError)"),
        (dict(outcome="failed", cause=f"RunLost: out of memory {PLANTED}", unsaved=PLANTED), "failed (RunLost, out of"),
        (dict(outcome="failed", cause=PLANTED), "failed (another cause)"),
    ],
)
def test_the_page_has_the_state_and_the_names_in_its_cause_and_stderr_the_whole_cause(tmp_path, capsys, ending, shown):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(2)
        run.say("launch_ended", **ending)
    assert report.main([str(tmp_path)]) == 0
    page, notes = capsys.readouterr()
    assert f"| Progress | {shown}" in page and "| Audit | clean |" in page and ending["cause"] in notes
    assert [text for text in (SECRET, PROMPT, HOST, PATH) if text in page] == []


def test_the_error_of_an_earlier_launch_is_not_that_of_the_run(tmp_path, capsys):
    (tmp_path / "error.log").write_text("KeyError: 'answer'\n")
    with WrittenRun(tmp_path) as run:
        run.start().say("launch_ended", outcome="failed", cause="KeyError: 'answer'")
        run.start().rollouts(2)
    assert report.main([str(tmp_path)]) == 0
    output = "".join(capsys.readouterr())
    assert "| Progress | silent since" in output and "KeyError" not in output


def test_a_broken_line_of_metrics_is_skipped_and_counted(tmp_path):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
    first, second, third = (tmp_path / "metrics.jsonl").read_text().splitlines(keepends=True)
    (tmp_path / "metrics.jsonl").write_text(first + second[:30] + "\n" + third)
    page = run_report.run_page(tmp_path)
    assert "| Metrics | **damaged lines: 1**" in page and "| Reward | 0.4" in page and "rollouts: 3" in page
