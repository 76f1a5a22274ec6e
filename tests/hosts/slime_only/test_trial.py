"""The commands of docs/trial.md run in slime, and give the results that the page promises.

The launch script is the testbed's. SGLang needs a GPU, so our server stands for it.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest
from framework_runs import LIMIT_S, PLAIN_PYTHON, PYTHON, forks

from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.log import read_events

PAGE = Path(__file__).parents[3] / "docs/trial.md"
pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]


def write_programs(directory, job):
    import slime

    checkout = Path(slime.__file__).parents[1]
    forking = " ".join(f"{name}='{value}'" for name, value in forks().variables.items())
    python = directory / "rollout-python"
    programs = {
        python.name: f'{forking} ROLLOUT_PYTHON={PLAIN_PYTHON} exec {PYTHON} "$@"',
        "trial.sh": f"""
            case "$*" in *--debug-rollout-only*) set -- "$@" --rollout-python {python};; esac
            export RAY_TMPDIR=$(mktemp -d /tmp/trial-XXXX)
            trap 'rm -rf $RAY_TMPDIR' EXIT
            {forking} {sys.executable} -m trainer_hooks.chaos.testbed.train_host {job} {checkout} \\
                --ref-load {job}/hf --save-interval 20 "$@" || exit
            cat $RAY_TMPDIR/ray/session_latest/logs/worker-*  # The testbed's Ray does not print the actors' output.
        """,
        "sglang-python": f'shift 2; exec {python} -m megatron_rollout.serve "$@" --rollout-kv-cache-gb 0.01',
        "megatron-rollout": f"""
            [ $1 = compare ] && set -- "$@" --sglang-python {directory}/sglang-python \\
                --rollout-num-gpus-per-engine 1 --rollout-kv-cache-gb 0.01 --repeats 2
            exec {sys.executable} -m trainer_hooks "$@"
        """,
    }
    for name, text in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)


@pytest.fixture(scope="module")
def trial(tmp_path_factory):
    """Run the six steps, and provide each one's status and output, and the last answer of the live run's /status."""
    directory = tmp_path_factory.mktemp("trial")
    job = make_job(directory / "job")
    write_programs(directory, job)
    exports, function, *steps = re.findall(r"(?s)```bash\n(.*?)```", PAGE.read_text())
    variables = dict(TRIAL=f"{directory}/scratch", MODEL=f"{job}/hf", ROLLOUT_PYTHON=f"{directory}/rollout-python")
    assert re.findall(r"(\w+)=", exports) == list(variables) and len(steps) == 6
    environment = os.environ | variables | {"PATH": f"{directory}:{os.environ['PATH']}"}
    found = SimpleNamespace(scratch=directory / "scratch", steps={}, status=None)
    for number, step in enumerate(steps, 1):
        log = directory / f"{number}.log"
        with log.open("w") as output:
            shell = ["bash", "-ec", function + step]
            process = psutil.Popen(shell, cwd=directory, env=environment, stdout=output, stderr=subprocess.STDOUT)
        try:
            while process.poll() is None:
                time.sleep(0.5)
                with contextlib.suppress(OSError, ValueError, httpx.HTTPError):
                    url = json.loads((found.scratch / "live/run/control.json").read_text())["url"]
                    found.status = httpx.get(f"{url}/status", trust_env=False).json()
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                for one in (*process.children(recursive=True), process):
                    one.kill()
        found.steps[number] = process.returncode, log.read_text()
    return found


def output_of(trial, step):
    status, output = trial.steps[step]
    assert status == 0, f"{output[-3000:]}\nslime's logs are in {trial.scratch}"
    return output


def norms(output, prefix=""):
    """Return the norms in order of size, and each once, although every cell prints them."""
    return sorted({float(text) for text in re.findall(rf"{prefix}'train/grad_norm': (\S+)", output)})


def test_the_doctor_finds_no_error(trial):
    assert not re.search(r"(?m)^error", output_of(trial, 1))


def test_the_recording_is_replayed_with_its_own_logprobs(trial):
    output_of(trial, 2)
    assert sorted(path.name for path in (trial.scratch / "dumps").iterdir()) == ["0.pt", "1.pt", "2.pt"]
    output = output_of(trial, 3)
    report = json.loads((trial.scratch / "compare.json").read_text())
    assert report["verdict"] in output and report["warnings"] == []
    assert (list(report["engines"]), report["groups_by_round"]) == (["sglang", "megatron"], [4, 4])
    for entry in report["engines"].values():
        assert entry["logprob_diff"] < 1e-5
        assert entry["rounds"][0]["tokens"] == report["recording"]["generated_tokens"]


def test_cells_have_slimes_gradient_norms_also_if_one_is_killed(trial):
    both, killed = output_of(trial, 4), output_of(trial, 5)
    plain, cells = norms(both, "plain.log:"), norms(both, "cells.log:")
    assert len(plain) == 6
    assert cells == pytest.approx(plain, rel=1e-4) and norms(killed) == pytest.approx(plain, rel=1e-4)
    assert "cell_dead=1 " in killed and killed.endswith(": clean\n")


def test_the_live_run_keeps_its_logprobs_and_shows_its_generation(trial):
    assert output_of(trial, 6).endswith(": clean\n")
    rows = [json.loads(line) for line in (trial.scratch / "live/run/metrics.jsonl").read_text().splitlines()]
    assert len(rows) == 30 and max(row["train/train_rollout_logprob_abs_diff"] for row in rows) < 1e-5
    events = read_events(trial.scratch / "live/run/events.jsonl")
    kinds = ("generation_began", "generation_ended", "accepted")
    assert [event.kind for event in events if event.kind in kinds] == [*kinds] * 30
    ended, accepted = ([event for event in events if event.kind == kind] for kind in kinds[1:])
    assert [event["tokens"] for event in ended] == [round(16 * event["response_length"]) for event in accepted]
    assert [server["state"] for server in trial.status["rollout"]] == ["ready", "ready"]
    assert trial.status["tokens_per_s"] > 0
