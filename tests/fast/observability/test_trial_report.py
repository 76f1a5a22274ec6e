"""`megatron-rollout report` on written trials. tests/hosts/test_trial.py has the real ones."""

import json
import logging
import os
import re
import runpy
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest

from trainer_hooks import log, report, run_report
from trainer_hooks.frameworks.launcher import run_facts
from trainer_hooks.frameworks.rank import step_lines
from trainer_hooks.frameworks.settings import Settings
from trainer_hooks.zero_advantages import HAS_OMITTED, OF_TRAINED, SAVED_RATIO, SAVED_TIME

DOCS = Path(__file__).parents[3] / "docs"
#: Each free text of the written trial has all of these.
SECRET, PROMPT, HOST, PATH = "sk-7f3a9c", "What is the airspeed", "gpu-node-17", "/mnt/private"
PLANTED = f"{SECRET} {PROMPT} {HOST} {PATH}"
NORMS = (0.5, 0.25, 0.125)
LEAN_CHECK = "Lean steps have the same gradients"


def write_output(path, norms=NORMS, differences=(0.03, 0.03, 0.03), cells=1, name="grad_norm"):
    """Write a run's output. A trial of release 0.3.0 has its steps' metrics nowhere else."""
    lines = [f"args: {PLANTED}"]
    for step, (norm, difference) in enumerate(zip(norms, differences, strict=False)):
        metrics = f"'train/train_rollout_logprob_abs_diff': {difference}, 'train/{name}': {norm}, 'train/step': {step}"
        lines += [f"(Actor pid=1, ip={HOST}) [2027] model.py:918 - step {step}: {{{metrics}}}"] * cells
    path.write_text("\n".join(lines) + "\n")


def write_events(run, kill=False, finished=True, trains_twice=False, cells=(0, 1), heals_before=2, steps=1):
    """Write three rollouts of `steps` steps of 10 s. With `kill`, cell 1 dies in the second rollout.

    Its replacement heals before the rollout `heals_before`, which may be after the last one, or never.
    """
    clock = SimpleNamespace(now=1_700_000_000.0)
    (run / "events.jsonl").unlink(missing_ok=True)
    with pytest.MonkeyPatch.context() as patch, log.EventLog(run / "events.jsonl") as events:
        patch.setattr(log, "time", SimpleNamespace(time=lambda: clock.now))

        def say(kind, after_s=0.0, **fields):
            clock.now += after_s
            events.append(kind, **fields)

        say("run_started", run=PLANTED, trainer_cells=len(cells), rollout_cells=0, generates=False, checksums=False)
        for cell in cells:
            say("heal", role="actor", cell=cell, incarnation=0, source=None, version=0)
        quorum, version = 1, 0
        say("quorum", role="actor", quorum_id=quorum, members=[[cell, 0] for cell in cells])
        for rollout in range(3):
            batch = [f"{PLANTED} {0 if trains_twice else rollout} {n}" for n in range(2 * steps)]
            say("accepted", rollout_id=rollout, samples=batch, roles=["actor"])
            for index in range(steps):
                samples = batch[index::steps]
                step = dict(role="actor", rollout_id=rollout, step_index=index, quorum_id=quorum, attempt=0)
                say("attempt", **step, cells=cells)
                if kill and (rollout, index) == (1, 0):
                    victim = dict(side="trainer", role="actor", cell=1)
                    say("fault_injected", fault="kill", **victim, how="SIGKILL", kills=True)
                    say("cell_dead", 4.0, **victim, incarnation=0, cause="exit", detail=PLANTED)
                    say("fault_observed", fault="kill")
                    say("decision", **step, decision="discard", votes=[[0, ""], [1, PLANTED]])
                    quorum, cells = 2, [0]
                    say("quorum", role="actor", quorum_id=quorum, members=[[0, 0]])
                    step |= dict(quorum_id=quorum, attempt=1)
                    say("attempt", 1.0, **step, cells=cells)
                for cell in cells:
                    say("trained", 10.0 * (cell == 0), **step, cell=cell, samples=samples[cell :: len(cells)])
                say("decision", **step, decision="commit", votes=[[cell, ""] for cell in cells])
                version += 1
                say("committed", **step, samples=samples, version=version)
            if kill and rollout + 1 == heals_before:
                say("cell_restarted", side="trainer", role="actor", cell=1, incarnation=1)
                say("heal", 2.0, role="actor", cell=1, incarnation=1, source=0, version=version)
                quorum, cells = 3, [0, 1]
                say("quorum", role="actor", quorum_id=quorum, members=[[0, 0], [1, 1]])
        if finished:
            say("run_finished", rollouts=3)


def write_metrics(run, has_omitted=(0, 1, 1), **of_last):
    rows = [
        {"rollout_id": n, "rollout/reward": n / 4, HAS_OMITTED: lean, PLANTED: 1} for n, lean in enumerate(has_omitted)
    ]
    rows[-1] |= of_last
    (run / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def skip_all_samples(run, rollout):
    """Make a rollout of a written run one whose samples were all skipped."""
    events = log.read_events(run / "events.jsonl")
    (run / "events.jsonl").unlink()
    with log.EventLog(run / "events.jsonl") as output:
        for event in events:
            is_skipped = event.kind == "committed" and event["rollout_id"] == rollout
            output.append(
                event.kind, **event.fields | ({"samples": [], "skipped": event["samples"]} if is_skipped else {})
            )


def add_events(run, *added):
    """Insert events, each a kind and its fields, before the end of a finished run."""
    *events, end = [(event.kind, event.fields) for event in log.read_events(run / "events.jsonl")]
    (run / "events.jsonl").unlink()
    with log.EventLog(run / "events.jsonl") as output:
        for kind, fields in (*events, *added, end):
            output.append(kind, **fields)


def server_deaths(*causes):
    for number, cause in enumerate(causes):
        yield "cell_dead", dict(side="rollout", cell=0, incarnation=number, cause=f"{cause} {PLANTED}")
        yield "cell_restarted", dict(side="rollout", cell=0, incarnation=number + 1)


def write_comparison(trial, winner="megatron", **of_ours):
    def engine(ratio):
        numbers = dict(rollout_s=60 / ratio, ratio=ratio, ratio_interval=[ratio - 0.1, ratio + 0.1])
        numbers |= dict(logprob_diff=0.03, own_logprob_diff=0.02)
        return numbers | dict(server_flags=[PLANTED], script_options=[PLANTED], server={"version": PLANTED})

    names = {"sglang": 1.0, "megatron": 1.5, f"megatron --sglang-api-key {PLANTED}": 1.2, HOST: 0.9}
    texts = dict(verdict=PLANTED, advice=PLANTED, warnings=[PLANTED], model=PLANTED, winner=winner, baseline="sglang")
    numbers = dict(groups_by_round=[8, 8], whole_rollout_ratio=1.3)
    engines = {name: engine(ratio) for name, ratio in names.items()}
    engines["megatron"] |= of_ours
    (trial / "compare.json").write_text(json.dumps(texts | numbers | {"engines": engines}))


def write_facts(run, hidden_size=2560, **options):
    model = run.parent.with_name(SECRET)
    model.mkdir(exist_ok=True)
    config = dict(model_type="qwen3", hidden_size=hidden_size, _name_or_path=PLANTED)
    (model / "config.json").write_text(json.dumps(config))
    options = dict(hf_checkpoint=str(model), scratch_dir=str(run), wandb_key=SECRET, master_addr=HOST) | options
    args = Namespace(**options, num_trainer_cells=2, rollout_backend="megatron", tensor_model_parallel_size=4)
    run_facts.write_run_facts(args, "slime 0.3.1")


DOCTOR = f"""\
ok      servers       megatron-rollout 0.3.0.1+gabc, torch 2.13.0+cu130, megatron-core 0.20.1
ok      model         {PLANTED}
warning NCCL          {PLANTED}
"""


@pytest.fixture
def trial(tmp_path, monkeypatch):
    """Provide the directory of a trial in which everything has gone well."""
    trial = tmp_path / HOST
    for directory in (trial / "record/rollout_data", trial / "lean", trial / "cells", trial / "live"):
        directory.mkdir(parents=True)
    (trial / "doctor.log").write_text(DOCTOR)
    for name in ("record.log", *(f"record/rollout_data/{number}.pt" for number in range(3))):
        (trial / name).write_text(PLANTED)
    write_comparison(trial)
    write_output(trial / "plain.log")
    write_output(trial / "lean.log")
    write_events(trial / "lean", cells=[0])
    write_metrics(trial / "lean")
    for run in ("cells", "live"):
        write_output(trial / f"{run}.log", cells=2)
        write_events(trial / run, kill=run == "cells")
    monkeypatch.setattr(run_facts, "gpus_here", lambda: ["NVIDIA H200, 143771 MiB, 580.1"] * 8)
    for run in ("record", "live"):
        write_facts(trial / run)
    return trial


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


def damage(path):
    path.write_text(f"{PLANTED}\n{path.read_text()}")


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
    Settings(args).framework = "slime"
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
    assert "not finished; launches: 1, rollouts: 2 |\n| Audit | clean" in page and "no rollout was lean" in page
    write_events(run, trains_twice=True)
    assert "| Audit | **problems: " in run_report.run_page(run)
    damage(run / "events.jsonl")
    assert report.main([str(run)]) == 2 and "cannot be read" in capsys.readouterr().err


def test_a_directory_without_a_trial_is_rejected(tmp_path, capsys):
    assert report.main([str(tmp_path / "absent")]) == 2
    assert "has no file of a trial" in capsys.readouterr().err


def test_the_trial_writes_the_files_that_the_report_reads():
    manual = (DOCS / "trial.md").read_text()
    for _, _, inputs in report.CHECKS:
        for name, step in inputs.items():
            section = manual.partition(f"\n## {step}. ")[2].partition("\n## ")[0]
            assert f"$TRIAL/{name}" in section or f"\ntrial {name.removesuffix('.log')} " in section


@pytest.mark.parametrize(
    ("call", "removed"),
    [
        ("trial cells --num-rollout 3", "my trial/cells"),
        ("trial real", None),
        ("trial ''", None),
        ("trial", None),
        ("trial .", None),
        ("trial ..", None),
        ("TRIAL= trial $PWD/other", None),
        ("unset TRIAL; trial $PWD/other", None),
    ],
)
def test_repeating_a_step_removes_its_own_scratch_directory_and_nothing_else(tmp_path, call, removed):
    """`rm` is only recorded here. The launcher has marked all folders but `real`, which is a user's."""
    for folder in ("my trial/cells", "my trial/plain", "my", "other"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / ".scratch").touch()
    (tmp_path / "my trial/real").mkdir()
    function = re.search(r"(?ms)^trial\(\) \(.*?^\)$", (DOCS / "trial.md").read_text())[0]
    stubs = """launch() { :; }; tee() { :; }; rm() { printf '%s\\n' "$@"; }"""
    script = f'{stubs}\n{function}\nTRIAL="$PWD/my trial"\n{call}'
    output = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True).stdout
    assert output.splitlines() == (["-rf", str(tmp_path / removed)] if removed else [])


@pytest.mark.parametrize(("difference", "status"), [(0.04, report.PASSED), (0.07, report.FAILED)])
def test_lean_steps_count_with_the_mismatch_of_their_trained_samples(trial, difference, status):
    """The second step is lean, and the third has trained no sample."""
    write_output(trial / "live.log", differences=[0.03, difference])
    text = (trial / "live.log").read_text()
    (trial / "live.log").write_text(text.replace(f"abs_diff': {difference}", f"abs_diff_of_trained': {difference}"))
    assert report.check_logprobs(trial).status == (report.NOT_RUN if status == report.PASSED else status)
    skip_all_samples(trial / "live", 2)
    assert report.check_logprobs(trial).status == status
