"""`megatron-rollout report` on written trials. tests/hosts/launcher/test_trial.py has the real ones."""

import logging
import os
import re
import runpy
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

import pytest
from written_trials import (
    DOCTOR,
    HOST,
    NORMS,
    PATH,
    PLANTED,
    PROMPT,
    SECRET,
    add_events,
    damage,
    server_deaths,
    skip_all_samples,
    write_comparison,
    write_events,
    write_facts,
    write_metrics,
    write_output,
)

from trainer_hooks.events import log
from trainer_hooks.frameworks.rank import step_lines
from trainer_hooks.report import run_report
from trainer_hooks.report import trial_report as report

DOCS = Path(__file__).parents[3] / "docs"
LEAN_CHECK = "Lean steps have the same gradients"


def checks(trial):
    """Return each check's result, finding and next step, by its title."""
    table = report.page(trial).partition("| Check |")[2].partition("\n\n")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]
    return {title: tuple(rest) for title, *rest in rows}


def not_passed(trial):
    return {title: rest for title, rest in checks(trial).items() if rest[0] != "passed"}


def test_a_good_trial_passes_every_check_and_the_command_starts_nothing(trial, monkeypatch, capsys):
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: pytest.fail("a process was started"))
    assert report.main([str(trial)]) == 0
    page = capsys.readouterr().out
    assert len(checks(trial)) == 9 and not_passed(trial) == {} and "All checks have passed" in page
    for text in ("slime 0.3.1", "8 x NVIDIA H200", "model_type qwen3, hidden_size 2560", "TP 4, trainer cells 2"):
        assert text in page
    assert "| megatron | 40.0 s | 1.50 | 1.40 to 1.60 | 0.03 | 0.02 |" in page
    assert "| actor 1 | 0.25 | 0.25 | 0.0e+00 |" in page and "the replacement healed 13.0 s after the kill" in page
    assert (
        "- Versions of the servers: megatron-rollout 0.3.0.1+gabc, torch 2.13.0+cu130, megatron-core 0.20.1\n" in page
    )


def drop_step(path, step):
    path.write_text(re.sub(rf".* - step {step}: .*\n", "", path.read_text()))


def reject_cells(trial):
    shutil.rmtree(trial / "cells")
    (trial / "cells.log").write_text(f"error: --num-trainer-cells 2 does not fit {PLANTED}\n")


def take_one_cell(trial, *runs):
    for run in runs:
        write_events(trial / run, cells=[0])


def fail_heal(trial):
    write_events(trial / "cells", kill=True, heals_before=None)
    add_events(trial / "cells", ("heal_failed", dict(cell=1, incarnation=1, source=0, cause=PLANTED)))


def edit_kill(trial, edit):
    """Replace the fields of each event after the kill by `edit(event)`, or drop the event if that is None."""
    events = log.read_events(trial / "cells/events.jsonl")
    death = next(event for event in events if event.kind == "cell_dead")
    (trial / "cells/events.jsonl").unlink()
    with log.EventLog(trial / "cells/events.jsonl") as output:
        for event in events:
            if (fields := edit(event) if event.seq > death.seq else event.fields) is not None:
                output.append(event.kind, **fields)


def die_unplanned(trial):
    take_one_cell(trial, "cells", "live")
    add_events(trial / "cells", ("manager_dead", dict(cause=PLANTED)))


def resume(trial):
    started = dict(run=PLANTED, trainer_cells=2, rollout_cells=0, generates=False, checksums=False, resumed=True)
    add_events(trial / "live", ("run_finished", dict(rollouts=3)), ("run_started", started))


def write_zeros(trial, **values):
    for run in ("plain", "lean", "cells", "live"):
        write_output(trial / f"{run}.log", **values)


def make_older(trial, *names):
    for name in names:
        os.utime(trial / name, (1e9, 1e9))


def score_nothing(trial):
    path = trial / "compare.json"
    path.write_text(re.sub(r'(logprob_diff": )[\d.]+', r"\1null", path.read_text()))


#: What goes wrong, and the starts of the titles of the checks that must fail for it.
FAULTS = {
    "wrong gradient": (lambda t: write_output(t / "cells.log", (0.5, 0.24, 0.125)), ["Cells have"]),
    "wrong gradient before missing ones": (lambda t: write_output(t / "cells.log", [0.4]), ["Cells have"]),
    "wrong lean gradient": (lambda t: write_output(t / "lean.log", (0.5, 0.24, 0.125)), ["Lean steps"]),
    "wrong gradient in any cell": (lambda t: write_output(t / "plain.log", (0.5, 0.24, 0.125)), ["Cells have"]),
    "dirty lean audit": (lambda t: write_events(t / "lean", cells=[0], trains_twice=True), ["Lean steps"]),
    "NaN gradient": (lambda t: write_output(t / "cells.log", (0.5, "nan", 0.125)), ["Cells have"]),
    "failed heal": (fail_heal, ["The run survives"]),
    "dirty audit": (lambda t: write_events(t / "live", trains_twice=True), ["Audit of the live"]),
    "unfinished run": (lambda t: write_events(t / "live", finished=False), ["Audit of the live"]),
    "server's death": (lambda t: add_events(t / "live", *server_deaths("it is gone")), ["Audit of the live"]),
    "kill in the live run": (lambda t: write_events(t / "live", kill=True), ["Audit of the live"]),
    "death with one cell": (die_unplanned, ["Audit of the run"]),
    "damaged event log": (lambda t: damage(t / "cells/events.jsonl"), ["Cells", "The run surv", "Audit of the run"]),
    "damaged comparison": (lambda t: damage(t / "compare.json"), ["The engine"]),
    "no winner": (lambda t: write_comparison(t, None), ["The engine"]),
    "another winner": (lambda t: write_comparison(t, HOST), ["The engine"]),
    "winner with wrong decoding": (lambda t: write_comparison(t, own_logprob_diff=0.6), ["The engine"]),
    "winner with a wrong prefill": (lambda t: write_comparison(t, logprob_diff=0.6), ["The engine"]),
    "doctor's error": (lambda t: (t / "doctor.log").write_text(f"ok  servers  {PLANTED}\nerror  a"), ["The install"]),
    "missing dump": (lambda t: (t / "record/rollout_data/2.pt").unlink(), ["Rollouts"]),
    "logprob mismatch": (lambda t: write_output(t / "live.log", differences=[0.07] * 3), ["Logprobs"]),
    "growing mismatch": (lambda t: write_output(t / "live.log", differences=[0.03, 0.05, 0.07]), ["Logprobs"]),
    "spike within the run": (lambda t: write_output(t / "live.log", differences=[0.03, 0.9, 0.03]), ["Logprobs"]),
    "NaN within the run": (lambda t: write_output(t / "live.log", differences=[0.03, "nan", 0.03]), ["Logprobs"]),
    "NaN at the end": (lambda t: write_output(t / "live.log", differences=[0.03, 0.03, "nan"]), ["Logprobs"]),
}
#: What evidence is missing, and the starts of the titles of the checks that must be "not run" for it.
GAPS = {
    "interrupted doctor": (lambda t: (t / "doctor.log").write_text(DOCTOR.partition("warning")[0]), ["The install"]),
    "recording without logprobs": (score_nothing, ["The engine"]),
    "plain run stopped early": (lambda t: write_output(t / "plain.log", NORMS[:1]), ["Lean steps", "Cells have"]),
    "comparison of an earlier recording": (lambda t: make_older(t, "compare.json", "doctor.log"), ["The engine"]),
    "lean run of an earlier recording": (lambda t: make_older(t, "lean.log", "live.log"), ["Lean steps"]),
    "cells on an earlier recording": (lambda t: make_older(t, "cells.log"), ["Cells", "The run", "Audit of the run"]),
    "lost line with cells": (lambda t: drop_step(t / "cells.log", 1), ["Cells have"]),
    "lost line in both runs": (
        lambda t: [drop_step(t / f"{run}.log", 2) for run in ("plain", "cells")],
        ["Lean", "Cells"],
    ),
    "lost first line of SGLang": (lambda t: drop_step(t / "plain.log", 0), ["Lean steps", "Cells have", "Logprobs"]),
    "zero gradients": (lambda t: write_zeros(t, norms=[0.0] * 3), ["Lean steps", "Cells have"]),
    "no kill": (lambda t: write_events(t / "cells"), ["The run survives"]),
    "replacement never joins": (lambda t: write_events(t / "cells", kill=True, heals_before=None), ["The run surv"]),
    "heal after the last step": (lambda t: write_events(t / "cells", kill=True, heals_before=3), ["The run surv"]),
    "two cells only in the live run": (lambda t: take_one_cell(t, "cells"), ["The run survives"]),
    "rejected cells": (reject_cells, ["Cells have", "The run survives", "Audit of the run"]),
    "live run that never started": (lambda t: (t / "live/events.jsonl").unlink(), ["Audit of the live", "Logprobs"]),
    "resumed live run": (resume, ["Audit of the live"]),
    "live output cut after one step": (lambda t: write_output(t / "live.log", NORMS[:1]), ["Logprobs"]),
    "lost line in the live run": (lambda t: drop_step(t / "live.log", 1), ["Logprobs"]),
    "infinite baseline": (lambda t: write_output(t / "plain.log", differences=["inf"] * 3), ["Logprobs"]),
    "mismatch always zero": (lambda t: write_zeros(t, differences=[0.0] * 3), ["Logprobs"]),
    "two models": (lambda t: write_facts(t / "live", hidden_size=1024), ["Audit of the live", "Logprobs"]),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_fails_its_checks_and_only_those(trial, fault):
    plant, titles = FAULTS[fault]
    plant(trial)
    failed = {title: result for title, result in checks(trial).items() if result[0] == "**failed**"}
    assert len(failed) == len(titles) and all(map(str.startswith, failed, titles))
    assert all(finding and next_step for _, finding, next_step in failed.values())
    assert "All checks have passed" not in report.page(trial)


@pytest.mark.parametrize("gap", GAPS)
def test_incomplete_evidence_neither_passes_nor_fails(trial, gap):
    remove_evidence, titles = GAPS[gap]
    remove_evidence(trial)
    results = not_passed(trial)
    assert len(results) == len(titles) and all(map(str.startswith, results, titles))
    assert all(status == "not run" and finding and next_step for status, finding, next_step in results.values())
    assert "All checks have passed" not in report.page(trial)


@pytest.mark.parametrize("case", [None, *FAULTS, *GAPS])
def test_the_page_has_no_secret_prompt_host_name_or_path(trial, case, capsys):
    if case:
        (FAULTS | GAPS)[case][0](trial)
    assert report.main([str(trial)]) == 0
    page = capsys.readouterr().out
    assert [text for text in (SECRET, PROMPT, HOST, PATH, str(trial.parent)) if text in page] == []


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("heal", {"source": None}),
        ("heal", {"cell": 0}),
        ("heal", {"role": "critic"}),
        ("attempt", {"cells": [1]}),
        ("attempt", {"cells": [0, 2]}),
        ("attempt", {"attempt": 7}),
    ],
    ids=str,
)
def test_a_kill_passes_only_if_the_replacement_has_healed_and_committed_a_step_with_another_cell(trial, kind, change):
    edit_kill(trial, lambda event: event.fields)
    assert report.check_kill(trial).status == "passed"
    edit_kill(trial, lambda event: event.fields | (change if event.kind == kind else {}))
    assert report.check_kill(trial).status == "not run"


def test_a_run_that_commits_nothing_after_the_kill_fails(trial):
    edit_kill(trial, lambda event: None if event.kind == "committed" else event.fields)
    assert report.check_kill(trial)[:2] == ("**failed**", "no step was committed after the kill")


def test_deaths_in_the_live_run_are_listed_by_their_fixed_names(trial):
    exits = ["its server has exited: rank 0 is gone (signal SIGSEGV)"] * 2
    hang = dict(side="trainer", role="actor", cell=1, incarnation=0, cause="hang", detail=PLANTED)
    add_events(trial / "live", *server_deaths(*exits, "unheard of"), ("cell_dead", hang))
    assert checks(trial)["Audit of the live run"][1].split("; ")[1:] == [
        '2 x server ("its server has exited", "SIGSEGV")',
        "1 x server (another cause)",
        "1 x trainer cell (hang)",
    ]


def test_the_page_knows_the_causes_of_a_servers_death_that_the_manual_explains():
    assert set(run_report.SERVER_CAUSES) == set(runpy.run_path(str(DOCS / "death_causes.py"))["OF_SERVERS"])


def test_a_trial_with_one_cell_passes_without_a_kill(trial):
    take_one_cell(trial, "cells", "live")
    assert [status for status, _, _ in not_passed(trial).values()] == ["does not apply"]
    assert "All checks have passed" in report.page(trial)


@pytest.mark.parametrize("option", ["true_on_policy", "true_on_policy_mode"])
def test_a_mismatch_of_zero_passes_where_the_run_asks_for_that(trial, option):
    write_output(trial / "live.log", differences=[0.0] * 3)
    write_facts(trial / "live", **{option: True})
    assert not_passed(trial) == {}


def test_every_step_of_a_rollout_with_several_is_needed(trial):
    for run in ("cells", "live"):
        write_events(trial / run, kill=run == "cells", steps=2)
    write_events(trial / "lean", cells=[0], steps=2)
    assert [status for status, _, _ in not_passed(trial).values()] == ["not run"] * 3
    for run in ("plain", "lean", "cells", "live"):
        write_output(trial / f"{run}.log", NORMS * 2, [0.03] * 6)
    assert not_passed(trial) == {}


def log_steps_in_rank(run, differences):
    """Log as a train actor of slime does, after our hook has run in it."""
    args = Namespace(scratch_dir=str(run))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.getLogger("slime"), "handlers", [])
        step_lines.install(args)
        for step, (norm, difference) in enumerate(zip(NORMS, differences, strict=True)):
            metrics = {"train/grad_norm": norm, "train/train_rollout_logprob_abs_diff": difference, "train/step": step}
            logging.getLogger("slime.backends.model").warning(f"step {step}: {metrics}")
            logging.getLogger("slime.backends.actor").warning("a sample: %s", PLANTED)


def test_the_ranks_own_files_replace_an_output_that_has_lost_its_lines(trial):
    for run in ("plain", "cells", "live"):
        (trial / run).mkdir(exist_ok=True)
        (trial / f"{run}.log").write_text("")
        log_steps_in_rank(trial / run, [0.03] * 3)
    assert not_passed(trial) == {}
    assert [len(path.read_text().splitlines()) for path in trial.glob("*/steps/*")] == [3] * 3
    log_steps_in_rank(trial / "live", [0.03, float("nan"), 0.03])  # The other cell.
    assert [status for status, _, _ in not_passed(trial).values()] == ["**failed**"]


def test_a_rank_that_cannot_write_its_steps_trains_on(tmp_path, caplog):
    log_steps_in_rank(tmp_path / "absent", [0.03] * 3)
    assert caplog.text.count("cannot be written") == 1


def test_a_recording_of_a_colocated_script_is_called_colocated(trial, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--colocate", "--debug-rollout-only"])
    shutil.rmtree(trial / "live")
    write_facts(trial / "record", colocate=False)
    assert re.search("Layout of the run `record`: .*colocated True", report.page(trial))


def test_a_missing_step_is_not_run_and_is_named(trial):
    (trial / "compare.json").unlink()
    (trial / "live.log").unlink()
    steps = [(status, next_step) for status, _, next_step in not_passed(trial).values()]
    assert steps == [("not run", "Run step 3."), ("not run", "Run step 5."), ("not run", "Run step 5.")]


@pytest.mark.parametrize("form", ["{}", "tensor({}, device='cuda:0')", "np.float64({})"])
def test_the_critics_norms_are_compared_in_any_printed_form(trial, form):
    write_output(trial / "plain.log", [form.format(n) for n in ("1e-05", 2.0)], name="critic-grad_norm")
    write_output(trial / "cells.log", [form.format(n) for n in ("1.001e-05", 4.0)], name="critic-grad_norm")
    page = report.page(trial)
    assert "| critic 0 | 1e-05 | 1.001e-05 | 1.0e-03 |" in page and "| critic 1 | 2 | 4 | 5.0e-01 |" in page


def test_a_difference_is_blamed_on_lean_steps_only_if_cells_alone_have_none(trial):
    write_output(trial / "lean.log", (0.5, 0.24, 0.125))
    assert checks(trial)[LEAN_CHECK][2] == "Do not train with `--lean-steps`, and report it."
    write_output(trial / "cells.log", (0.5, 0.24, 0.125))
    assert checks(trial)[LEAN_CHECK][::2] == ("not run", "See the check of cells.")
    (trial / "cells.log").unlink()
    status, _, next_step = checks(trial)[LEAN_CHECK]
    assert status == "**failed**" and next_step.startswith("Finish step 4")


def test_lean_steps_pass_only_if_a_rollout_was_lean(trial):
    assert checks(trial)[LEAN_CHECK][1].startswith("2 of 3 rollouts were lean")
    write_metrics(trial / "lean", [0, 0, 0])
    assert checks(trial)[LEAN_CHECK][:2] == ("does not apply", "no rollout was lean")


def test_a_directory_without_a_trial_is_rejected(tmp_path, capsys):
    assert report.main([str(tmp_path / "absent")]) == 2
    assert "has no file of a trial" in capsys.readouterr().err


@pytest.mark.parametrize(("difference", "status"), [(0.04, report.PASSED), (0.07, report.FAILED)])
def test_lean_steps_count_with_the_mismatch_of_their_trained_samples(trial, difference, status):
    """The second step is lean, and the third has trained no sample."""
    write_output(trial / "live.log", differences=[0.03, difference])
    text = (trial / "live.log").read_text()
    (trial / "live.log").write_text(text.replace(f"abs_diff': {difference}", f"abs_diff_of_trained': {difference}"))
    assert report.check_logprobs(trial).status == (report.NOT_RUN if status == report.PASSED else status)
    skip_all_samples(trial / "live", 2)
    assert report.check_logprobs(trial).status == status
