"""The commands of docs/trial.md run as written on the frameworks' real scripts, and give what the page promises.

SGLang is the real one. `trial_shell.py` shrinks the model, and replaces the scripts' cluster commands.
"""

import contextlib
import itertools
import json
import re
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from framework_runs import LIMIT_S
from real_run import contents
from trial_shell import CHECKOUT, shell

from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.log import read_events

PAGE = (Path(__file__).parents[2] / "docs/trial.md").read_text()
LAUNCH_SLIME, LAUNCH_MILES, EXPORTS, FUNCTION, *STEPS = re.findall(r"(?s)```bash\n(.*?)```", PAGE)
pytestmark = [pytest.mark.only("slime", "miles-0.1"), pytest.mark.slow, pytest.mark.timeout(4 * LIMIT_S)]


def prepare(checkout):
    """Follow "Prepare". Return its shell commands, and the framework's files whose shell commands will run."""
    if FRAMEWORK == "miles":
        helpers = CHECKOUT / "miles/utils/external_utils/command_utils.py"
        return LAUNCH_MILES + FUNCTION, [checkout / re.search(r"scripts/\S+", LAUNCH_MILES)[0], helpers]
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
        assert re.findall(r"(\w+)=", EXPORTS) == list(terminal.variables) and len(STEPS) == 5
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

        found = SimpleNamespace(scratch=Path(terminal.variables["TRIAL"]), step=step, status=None)
        yield found


def grepped(output, run, key):
    """Return the numbers that the page's `grep` has printed for a run."""
    return [float(text) for text in re.findall(rf"/{run}\.log:\S*{key}': (\S+)", output)]


def test_the_doctor_finds_no_error(trial):
    assert not re.search(r"(?m)^error", trial.step(1))


def test_three_rollouts_are_recorded_in_view_of_the_user(trial):
    output = trial.step(2)
    assert "This run writes its outputs to" in output and output == (trial.scratch / "record.log").read_text()
    assert sorted(path.name for path in trial.scratch.glob("record/rollout_data/*.pt")) == ["0.pt", "1.pt", "2.pt"]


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


def test_cells_have_the_frameworks_gradient_norms_also_if_one_is_killed(trial):
    trial.step(2)
    output = trial.step(4)
    plain, cells = (sorted(set(grepped(output, run, "grad_norm"))) for run in ("plain", "cells"))
    assert len(plain) == 3 and cells == pytest.approx(plain, rel=1e-4)
    assert "cell_dead=1 " in output and output.endswith(": clean\n")


def test_the_live_run_keeps_its_logprobs_and_shows_its_generation(trial):
    trial.step(2), trial.step(4)
    output = trial.step(5)
    assert output.endswith(": clean\n")
    (sglang,), (ours,) = (grepped(output, run, "logprob_abs_diff") for run in ("plain", "live"))
    assert ours < 1e-5
    assert sglang < 1e-5 or FRAMEWORK == "miles"  # Its trainer starts from other weights than the tiny checkpoint's.
    rows = [json.loads(line) for line in (trial.scratch / "live/metrics.jsonl").read_text().splitlines()]
    assert len(rows) == 10 and max(row["train/train_rollout_logprob_abs_diff"] for row in rows) < 1e-5
    events = [event for event in read_events(trial.scratch / "live/events.jsonl") if not event.get("evaluation")]
    kinds = ("generation_began", "generation_ended", "accepted")
    assert [event.kind for event in events if event.kind in kinds] == [*kinds] * 10
    ended, accepted = ([event for event in events if event.kind == kind] for kind in kinds[1:])
    assert [event["tokens"] for event in ended] == [round(8 * event["response_length"]) for event in accepted]
    assert [server["state"] for server in trial.status["rollout"]] == ["ready", "ready"]
    assert trial.status["tokens_per_s"] > 0


def test_every_call_of_the_colocated_training_loop_is_a_phase(trial):
    """The share without a phase depends on the machine's load, so it is only printed."""
    trial.step(2), trial.step(4), trial.step(5)
    events = read_events(trial.scratch / "live/events.jsonl")
    timed = [event for event in events if event.kind == "phase" or (event.get("evaluation") and event.get("at"))]
    spans = sorted((one["at"] - one["seconds"], one["at"], one.get("phase", "evaluate")) for one in timed)
    starts = [start for start, _, phase in spans if phase == "generate"]
    assert len(starts) == 10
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
