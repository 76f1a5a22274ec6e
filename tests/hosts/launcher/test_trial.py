"""The commands of docs/trial.md run as written on slime's real script, and give what the page promises.

SGLang is the real one. `trial_shell.py` shrinks the model, and replaces the scripts' cluster commands.
"""

import contextlib
import itertools
import json
import re
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from framework_runs import LIMIT_S
from our_warnings import our_warnings
from real_run import contents
from trial_shell import shell

from megatron_rollout import __version__
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.report.run_report import rollout_rows, run_page
from trainer_hooks.report.trial_report import page
from trainer_hooks.samples.zero_advantages import HAS_OMITTED, OF_TRAINED, SAVED_RATIO, SHARE

PAGE = (Path(__file__).parents[3] / "docs/trial.md").read_text()
LAUNCH_SLIME, _, EXPORTS, FUNCTION, *STEPS = re.findall(r"(?s)```bash\n(.*?)```", PAGE)
ONE_CELL = STEPS.pop(4)  # It replaces the last command of step 4.
pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(4 * LIMIT_S)]


def prepare(checkout):
    """Follow "Prepare". Return its shell commands, and the framework's files whose shell commands will run."""
    original, copy = re.search(r"here `(\S+)`, to `(\S+)`", PAGE).groups()
    text = (checkout / original).read_text()
    for old, new in re.findall(r"(?m)^-(   .*)\n\+(.*)", PAGE):
        assert text.count(f"\n{old}") == 1
        text = text.replace(f"\n{old}", f"\n{new}")
    (checkout / copy).write_text(text)
    return LAUNCH_SLIME + FUNCTION, [checkout / copy, checkout / "scripts/models/qwen3-4B.sh"]


@pytest.fixture(scope="module")
def trial(tmp_path_factory):
    """Provide a function that runs a step once and returns its output, and the last answer of the live run's /status."""
    directory = tmp_path_factory.mktemp("trial")
    with shell(directory) as terminal:
        assert re.findall(r"(\w+)=", EXPORTS) == list(terminal.variables) and len(STEPS) == 6
        functions, scripts = prepare(terminal.checkout)
        real = contents(terminal.root), contents(terminal.checkout)
        statuses = {}

        def step(number):
            log = directory / f"{number}.log"
            if number not in statuses:
                commands = STEPS[number - 1].replace("trial live", "trial live --control-port 0")  # For /status.
                with terminal.run(functions + commands, scripts, log) as process:
                    while process.poll() is None:
                        time.sleep(0.5)
                        with contextlib.suppress(OSError, ValueError, httpx.HTTPError):
                            url = json.loads((found.scratch / "live/control.json").read_text())["url"]
                            found.status = httpx.get(f"{url}/status", trust_env=False).json()
                statuses[number] = process.returncode
            assert statuses[number] == 0, f"{log} ends with:\n{log.read_text()[-3000:]}"
            assert (contents(terminal.root), contents(terminal.checkout)) == real, "the step has written elsewhere"
            return log.read_text()

        scratch = Path(terminal.variables["TRIAL"])
        found = SimpleNamespace(scratch=scratch, step=step, status=None)
        found.terminal, found.functions, found.scripts = terminal, functions, scripts
        yield found


def results(output):
    """Return the results of the checks in a report, in the order of `report.CHECKS`."""
    return re.findall(r"(?m)^\|[^|]+\| \**(passed|failed|not run|does not apply)\** \|", output)


def test_the_doctor_finds_no_error(trial):
    assert not re.search(r"(?m)^error", trial.step(1))


def test_three_rollouts_are_recorded_in_view_of_the_user(trial):
    output = trial.step(2)
    assert "This run writes its outputs to" in output and output == (trial.scratch / "record.log").read_text()
    assert sorted(path.name for path in trial.scratch.glob("record/rollout_data/*.pt")) == ["0.pt", "1.pt", "2.pt"]
    assert json.loads((trial.scratch / "record/run_facts.json").read_text())["layout"]["colocated"]


def test_the_recording_is_replayed_with_its_own_settings_and_logprobs(trial):
    trial.step(2)
    output = trial.step(3)
    report = json.loads((trial.scratch / "compare.json").read_text())
    assert report["verdict"] in output and list(report["engines"]) == ["sglang", "megatron"]
    assert report["warnings"] == report["mismatches"]  # Those depend on the machine's load.
    assert report["recording"]["rollout_s"] > 0 and "The recorded run had:" in output
    for entry in report["engines"].values():
        assert entry["logprob_diff"] < 1e-5
        assert entry["rounds"][0]["tokens"] == report["recording"]["generated_tokens"]


def test_lean_steps_and_cells_have_the_frameworks_gradient_norms_also_if_a_cell_is_killed(trial):
    trial.step(2)
    trial.step(4)
    output = page(trial.scratch)
    rows = re.findall(r"(?m)^\| actor \d \| (\S+) \| (\S+) \|", output)
    plain, cells = ([float(norm) for norm in column] for column in zip(*rows, strict=True))
    assert len(plain) == 6 and min(plain) > 0 and cells == pytest.approx(plain, rel=1e-4)
    assert results(output)[3:7] == ["passed"] * 4 and "clean; steps: 3, samples: 24, deaths: 1" in output
    assert "2 of 3 rollouts were lean" in output
    assert "| 24, of which 8 were omitted |" in run_page(trial.scratch / "lean")


def test_the_live_run_keeps_its_logprobs_and_shows_its_generation(trial):
    output, rows = trial.step(5), rollout_rows(trial.scratch / "live")
    mismatch = "train/train_rollout_logprob_abs_diff"
    assert len(rows) == 12 and max(row[mismatch + OF_TRAINED * row[HAS_OMITTED]] for row in rows) < 1e-5
    assert [row["rollout_id"] for row in rows if "train/kl_loss" in row] == [0, 3, 10]
    assert all(0 < row[SHARE] < 1 for row in rows)
    assert [SAVED_RATIO in row for row in rows] == [False] * 4 + [True] * 8 and "--lean-steps has saved" in output
    events = [event for event in read_events(trial.scratch / "live/events.jsonl") if not event.get("evaluation")]
    kinds = ("generation_began", "generation_ended", "accepted")
    assert [event.kind for event in events if event.kind in kinds] == [*kinds] * 12
    ended, accepted = ([event for event in events if event.kind == kind] for kind in kinds[1:])
    assert [event["tokens"] for event in ended] == [round(8 * event["response_length"]) for event in accepted]
    assert [server["state"] for server in trial.status["rollout"]] == ["ready", "ready"]
    assert trial.status["tokens_per_s"] > 0


def test_the_live_run_logs_the_frameworks_own_evaluation_scores(trial):
    logged = re.findall(r"eval (\d+): \{.*'eval/aime': ([\d.]+)", trial.step(5))
    events = [event for event in read_events(trial.scratch / "live/events.jsonl") if event.get("scores")]
    scores = {event["rollout_id"]: event["scores"]["aime"] for event in events}
    assert list(scores) == [3, 7, 11] and scores == pytest.approx(
        {int(rollout): float(score) for rollout, score in logged}
    )


def test_every_call_of_the_colocated_training_loop_is_a_phase(trial):
    """The share without a phase depends on the machine's load, so it is only printed."""
    trial.step(5)
    events = read_events(trial.scratch / "live/events.jsonl")
    timed = [event for event in events if event.kind == "phase" or (event.get("evaluation") and event.get("at"))]
    spans = sorted((one["at"] - one["seconds"], one["at"], one.get("phase", "evaluate")) for one in timed)
    starts = [start for start, _, phase in spans if phase == "generate"]
    assert len(starts) == 12
    for rollout, (begin, end) in enumerate(itertools.pairwise(starts)):
        outer, reached, unexplained = [], begin, 0.0
        for start, stop, phase in spans:
            if begin <= start < end and stop > reached:  # The others lie within a call.
                outer.append(phase)
                unexplained += max(0.0, start - reached)
                reached = stop
        print(
            f"rollout {rollout}: {end - begin:.2f} s, {(unexplained + end - reached) / (end - begin):.1%} unexplained"
        )
        is_due = rollout % 4 == 3
        due = [
            "generate",
            "offload",
            "train",
            *["save"] * is_due,
            "offload",
            "update",
            "offload",
            *["evaluate"] * is_due,
        ]
        assert [phase for phase, _ in itertools.groupby(outer)] == due


def test_the_trial_ends_with_a_report_that_can_be_published(trial):
    """Which engine wins on the CPU depends on the machine's load, and one round names no winner."""
    *_, output = (trial.step(number) for number in range(1, 7))
    assert results(output) == ["passed", "passed", "failed", *["passed"] * 6] and "no winner; rounds: 1" in output
    assert re.search(rf"- Versions: megatron-rollout \S+, {FRAMEWORK} .* torch 2", output)
    assert (
        re.search(r"- Model: model_type \w+, num_hidden_layers", output) and "trainer cells 2, colocated True" in output
    )
    assert re.search(r"- Versions of the servers: megatron-rollout \S+, torch 2\S+, megatron-core 0", output)
    sglang, ours = map(float, re.search(r"is (\S+) for SGLang, and (\S+) in the live run", output).groups())
    assert ours < 1e-5 and sglang < 1e-5
    assert not re.search(r"(?<!\w)/\w|127\.0\.0\.1|Qwen3-4B|tree house", output)


def copy_of(trial, tmp_path, *left_out):
    return shutil.copytree(trial.scratch, tmp_path / "trial", ignore=shutil.ignore_patterns(*left_out))


@pytest.mark.parametrize("source", ["the ranks' files", "the output, as in release 0.3.0"])
def test_either_source_of_the_steps_metrics_gives_the_same_report(trial, tmp_path, source):
    for number in (2, 4, 5):
        trial.step(number)
    if source == "the ranks' files":
        copy = copy_of(trial, tmp_path, "save")
        for run in ("plain", "lean", "cells", "live"):
            (copy / f"{run}.log").write_text("")
    else:
        copy = copy_of(trial, tmp_path, "save", "steps")
    assert page(copy) == page(trial.scratch) and results(page(copy))[3:] == ["passed"] * 6


def test_every_step_can_be_repeated_and_a_trial_with_one_cell_passes(trial, tmp_path):
    """The second pass has one cell, so that anything that is left of the first would show."""
    for number in (2, 4, 5):
        trial.step(number)
    copy, log = copy_of(trial, tmp_path), tmp_path / "output.log"
    plain, lean, *_ = STEPS[3].splitlines()
    live = STEPS[4].replace("--num-trainer-cells 2", "--num-trainer-cells 1")
    commands = "\n".join([f"TRIAL={copy}", trial.functions, *STEPS[:3], plain, lean, ONE_CELL, live, STEPS[5]])
    with trial.terminal.run(commands, trial.scripts, log) as process:
        status = process.wait()
    output = log.read_text()
    assert status == 0, f"{log} ends with:\n{output[-3000:]}"
    assert "Resuming the run" not in output and "trainer cells 1, colocated True" in output
    assert results(output) == ["passed", "passed", "failed", *["passed"] * 2, "does not apply", *["passed"] * 3]
    assert "no winner; rounds: 1" in output and "clean; steps: 3, samples: 24, deaths: 0" in output


def test_the_report_shows_a_wrong_gradient_a_dirty_audit_and_a_missing_step(trial, tmp_path):
    for number in (1, 2, 4, 5):
        trial.step(number)
    copy = copy_of(trial, tmp_path, "save", "compare.json")
    for path in copy.glob("cells/steps/*.log"):
        path.write_text(re.sub(r"(step 1: .*'train/grad_norm': )", r"\g<1>1", path.read_text()))
    events = read_events(copy / "live/events.jsonl")
    (copy / "live/events.jsonl").unlink()
    lost_commit = [event for event in events if event.kind == "committed"][-1]
    with EventLog(copy / "live/events.jsonl") as log:
        for event in events:
            if event is not lost_commit:
                log.append(event.kind, **event.fields)
    of_step_4 = ["passed", "failed", "passed", "passed"]
    assert results(page(copy)) == ["passed", "passed", "not run", *of_step_4, "failed", "passed"]


#: The README's first step, which needs no second environment, and the options that it offers next.
README_OPTIONS = {
    "one cell on SGLang": "",
    "two cells on the engine": "--num-trainer-cells 2 --rollout-backend megatron --rollout-python $ROLLOUT_PYTHON",
}


@pytest.mark.parametrize("case", README_OPTIONS)
def test_a_correct_run_with_the_readmes_options_prints_no_warning(trial, tmp_path, case):
    """The run has --run-dir where the trial has --scratch-dir."""
    script = trial.scripts[0].with_name("readme.sh")
    script.write_text(
        trial.scripts[0].read_text().replace('train.py --scratch-dir "${1:?}"', '--run-dir "$1" train.py')
    )
    launch, scripts = LAUNCH_SLIME.replace("trial.sh", script.name), [script, *trial.scripts]
    run, log = tmp_path / "run", tmp_path / "output.log"
    options = f"{README_OPTIONS[case]} --num-rollout 5 --load="  # The script's own run is under way.
    with trial.terminal.run(f"{launch}launch {run} {options}", scripts, log) as process:
        status = process.wait()
    output = log.read_text()
    assert status == 0, f"{log} ends with:\n{output[-3000:]}"
    assert our_warnings(output) == []
    assert output.count("--lean-steps omits the reference pass") == 1
    assert output.count("Speculative decoding with n-gram drafts is on") == ("engine" in case)
    summary = run_page(run)
    assert f"- Versions: megatron-rollout {__version__}, {FRAMEWORK}" in summary
    assert "| Audit | clean |" in summary and "3 of 5 rollouts were lean" in summary
    assert output.count(f"megatron-rollout view {run}\n") == 1
