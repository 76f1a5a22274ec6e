"""`megatron-rollout report` on written trials. tests/hosts/test_trial.py has the real ones."""

import json
import subprocess
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest

from trainer_hooks import log, report
from trainer_hooks.frameworks.launcher import run_facts

#: Each free text of the written trial has all of these.
SECRET, PROMPT, HOST, PATH = "sk-7f3a9c", "What is the airspeed", "gpu-node-17", "/mnt/private"
PLANTED = f"{SECRET} {PROMPT} {HOST} {PATH}"
NORMS = (0.5, 0.25, 0.125)


def write_output(path, norms=NORMS, differences=(0.03, 0.03, 0.03), cells=1, name="grad_norm"):
    lines = [f"args: {PLANTED}"]
    for step, (norm, difference) in enumerate(zip(norms, differences, strict=False)):
        metrics = f"'train/train_rollout_logprob_abs_diff': {difference}, 'train/{name}': {norm}, 'train/step': {step}"
        lines += [f"(Actor pid=1, ip={HOST}) [2027] model.py:918 - step {step}: {{{metrics}}}"] * cells
    path.write_text("\n".join(lines) + "\n")


def write_events(run, kill=False, finished=True, trains_twice=False):
    """Write two rollouts of 10 s. With `kill`, the second one's step fails after 4 s and is retried 1 s later.

    The trainer then waits 2 s for the replacement.
    """
    clock = SimpleNamespace(now=1_700_000_000.0)
    (run / "events.jsonl").unlink(missing_ok=True)
    with pytest.MonkeyPatch.context() as patch, log.EventLog(run / "events.jsonl") as events:
        patch.setattr(log, "time", SimpleNamespace(time=lambda: clock.now))

        def say(kind, after_s=0.0, **fields):
            clock.now += after_s
            events.append(kind, **fields)

        say("run_started", run=PLANTED, trainer_cells=2, rollout_cells=0, generates=False, checksums=False)
        for cell in (0, 1):
            say("heal", cell=cell, incarnation=0, source=None, version=0)
        say("quorum", role="actor", quorum_id=1, members=[[0, 0], [1, 0]])
        for rollout in range(2):
            samples, cells = [f"{PLANTED} {0 if trains_twice else rollout} {n}" for n in (0, 1)], [0, 1]
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            say("accepted", rollout_id=rollout, samples=samples, roles=["actor"])
            say("attempt", **step, cells=cells)
            if kill and rollout == 1:
                say("cell_dead", 4.0, side="trainer", cell=1, incarnation=0, cause="exit", detail=PLANTED)
                say("decision", **step, decision="discard", votes=[[0, ""], [1, PLANTED]])
                say("quorum", role="actor", quorum_id=2, members=[[0, 0]])
                step, cells = step | dict(quorum_id=2, attempt=1), [0]
                say("attempt", 1.0, **step, cells=cells)
            for cell in cells:
                say("trained", 10.0 * (cell == 0), **step, cell=cell, samples=samples[cell :: len(cells)])
            say("decision", **step, decision="commit", votes=[[cell, ""] for cell in cells])
            say("committed", **step, samples=samples, version=rollout + 1)
        if kill:
            say("cell_restarted", side="trainer", cell=1, incarnation=1)
            say("heal", 2.0, cell=1, incarnation=1, source=0, version=2)
            say("phase", phase="train", seconds=17.0, at=clock.now)
        if finished:
            say("run_finished", rollouts=2)


def write_comparison(trial, winner="megatron"):
    def engine(ratio):
        numbers = dict(rollout_s=60 / ratio, ratio=ratio, ratio_interval=[ratio - 0.1, ratio + 0.1], logprob_diff=0.03)
        return numbers | dict(server_flags=[PLANTED], script_options=[PLANTED], server={"version": PLANTED})

    names = {"sglang": 1.0, "megatron": 1.5, f"megatron --sglang-api-key {PLANTED}": 1.2, HOST: 0.9}
    texts = dict(verdict=PLANTED, advice=PLANTED, warnings=[PLANTED], model=PLANTED, winner=winner, baseline="sglang")
    numbers = dict(groups_by_round=[8, 8], whole_rollout_ratio=1.3)
    engines = {name: engine(ratio) for name, ratio in names.items()}
    (trial / "compare.json").write_text(json.dumps(texts | numbers | {"engines": engines}))


@pytest.fixture
def trial(tmp_path, monkeypatch):
    """Provide the directory of a trial in which everything has gone well."""
    trial, model = tmp_path / HOST, tmp_path / SECRET
    for directory in (model, trial / "record/rollout_data", trial / "cells", trial / "live"):
        directory.mkdir(parents=True)
    (trial / "doctor.log").write_text(f"ok      servers  {PLANTED}\nwarning NCCL  {PLANTED}\n")
    for name in ("record.log", *(f"record/rollout_data/{number}.pt" for number in range(3))):
        (trial / name).write_text(PLANTED)
    write_comparison(trial)
    write_output(trial / "plain.log")
    for run in ("cells", "live"):
        write_output(trial / f"{run}.log", cells=2)
        write_events(trial / run, kill=run == "cells")
    (model / "config.json").write_text(json.dumps(dict(model_type="qwen3", hidden_size=2560, _name_or_path=PLANTED)))
    options = dict(hf_checkpoint=str(model), scratch_dir=str(trial / "live"), wandb_key=SECRET, master_addr=HOST)
    args = Namespace(**options, num_trainer_cells=2, rollout_backend="megatron", tensor_model_parallel_size=4)
    monkeypatch.setattr(run_facts, "gpus_here", lambda: ["NVIDIA H200, 143771 MiB, 580.1"] * 8)
    run_facts.write_run_facts(args, "slime 0.3.1")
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
    assert len(checks(trial)) == 8 and not_passed(trial) == {} and "All checks have passed" in page
    for text in ("slime 0.3.1", "8 x NVIDIA H200", "model_type qwen3, hidden_size 2560", "TP 4, trainer cells 2"):
        assert text in page
    assert (
        "| megatron | 40.0 s | 1.50 | 1.40 to 1.60 | 0.03 |" in page and "| actor 1 | 0.25 | 0.25 | 0.0e+00 |" in page
    )
    assert "it lost 7.0 s" in page and "the replacement joined after 13.0 s" in page


def damage(path):
    path.write_text(f"{PLANTED}\n{path.read_text()}")


#: What goes wrong, and the starts of the titles of the checks that must fail for it.
FAULTS = {
    "wrong gradient": (lambda t: write_output(t / "cells.log", (0.5, 0.24, 0.125)), ["Cells have"]),
    "NaN gradient": (lambda t: write_output(t / "cells.log", (0.5, "nan", 0.125)), ["Cells have"]),
    "plain run stopped early": (lambda t: write_output(t / "plain.log", NORMS[:1]), ["Cells have"]),
    "dirty audit": (lambda t: write_events(t / "live", trains_twice=True), ["Audit of the live"]),
    "unfinished run": (lambda t: write_events(t / "live", finished=False), ["Audit of the live"]),
    "run that never started": (lambda t: (t / "live/events.jsonl").unlink(), ["Audit of the live"]),
    "damaged event log": (lambda t: damage(t / "cells/events.jsonl"), ["The run survives", "Audit of the run"]),
    "damaged comparison": (lambda t: damage(t / "compare.json"), ["The engine"]),
    "no winner": (lambda t: write_comparison(t, None), ["The engine"]),
    "another winner": (lambda t: write_comparison(t, HOST), ["The engine"]),
    "doctor's error": (lambda t: (t / "doctor.log").write_text(f"ok  a\nerror  {PLANTED}"), ["The installation"]),
    "missing dump": (lambda t: (t / "record/rollout_data/2.pt").unlink(), ["Rollouts"]),
    "logprob mismatch": (lambda t: write_output(t / "live.log", differences=[0.07] * 3), ["Logprobs"]),
    "growing mismatch": (lambda t: write_output(t / "live.log", differences=[0.03, 0.05, 0.07]), ["Logprobs"]),
    "NaN mismatch": (lambda t: write_output(t / "live.log", differences=[0.03, 0.03, "nan"]), ["Logprobs"]),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_fails_its_checks_and_only_those(trial, fault):
    plant, titles = FAULTS[fault]
    plant(trial)
    failed = not_passed(trial)
    assert len(failed) == len(titles) and all(map(str.startswith, failed, titles))
    assert all(status == "**failed**" and finding and next_step for status, finding, next_step in failed.values())
    assert "All checks have passed" not in report.page(trial)


@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_the_page_has_no_secret_prompt_host_name_or_path(trial, fault, capsys):
    if fault:
        FAULTS[fault][0](trial)
    assert report.main([str(trial)]) == 0
    page = capsys.readouterr().out
    assert [text for text in (SECRET, PROMPT, HOST, PATH, str(trial.parent)) if text in page] == []


def test_a_missing_step_is_not_run_and_is_named(trial):
    (trial / "compare.json").unlink()
    (trial / "live.log").unlink()
    steps = [(status, next_step) for status, _, next_step in not_passed(trial).values()]
    assert steps == [("not run", "Run step 3."), ("not run", "Run step 5."), ("not run", "Run step 5.")]


def test_checks_that_prove_nothing_do_not_pass(trial):
    write_events(trial / "cells", kill=False)
    for run in ("plain", "cells"):
        write_output(trial / f"{run}.log", norms=(0.0, 0.0, 0.0))
    results = [result[:2] for result in not_passed(trial).values()]
    assert results == [("not run", "all gradients are zero"), ("not run", "no cell has died")]


@pytest.mark.parametrize("form", ["{}", "tensor({}, device='cuda:0')", "np.float64({})"])
def test_the_critics_norms_are_compared_in_any_printed_form(trial, form):
    write_output(trial / "plain.log", [form.format(n) for n in ("1e-05", 2.0)], name="critic-grad_norm")
    write_output(trial / "cells.log", [form.format(n) for n in ("1.001e-05", 4.0)], name="critic-grad_norm")
    page = report.page(trial)
    assert "| critic 0 | 1e-05 | 1.001e-05 | 1.0e-03 |" in page and "| critic 1 | 2 | 4 | 5.0e-01 |" in page


def test_a_directory_without_a_trial_is_rejected(tmp_path, capsys):
    assert report.main([str(tmp_path / "absent")]) == 2
    assert "has no file of a trial" in capsys.readouterr().err


def test_the_trial_writes_the_files_that_the_report_reads():
    manual = (Path(__file__).parents[3] / "docs/trial.md").read_text()
    for _, _, inputs in report.CHECKS:
        for name, step in inputs.items():
            section = manual.partition(f"\n## {step}. ")[2].partition("\n## ")[0]
            assert f"$TRIAL/{name}" in section or f"\ntrial {name.split('/')[0].removesuffix('.log')} " in section
