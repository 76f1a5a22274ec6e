"""`megatron-rollout status`: its rows, its JSON and its exit statuses."""

import json
import os
import subprocess
import sys
import time

import pytest

from tests.browser.written_runs import PAST, WrittenRun
from trainer_hooks.report.status import read_status
from trainer_hooks.runs.launch_record import record_data, record_launch

HEAVY = {"torch", "ray", "megatron", "transformers", "numpy", "slime", "miles"}


def status(*arguments):
    command = [sys.executable, "-X", "importtime", "-m", "trainer_hooks.report.status", *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    lines = result.stderr.splitlines()
    assert not HEAVY & {line.rpartition("|")[2].strip() for line in lines}
    return result.returncode, result.stdout, [line for line in lines if not line.startswith("import time")]


def write(directory, ending=None, now=PAST):
    """Write a run that has saved rollout 1 and trained rollout 3."""
    with WrittenRun(directory, now) as run:
        run.start().evaluate(0.25)
        run.rollouts(2)
        run.save()
        run.rollouts(2)
        if ending:
            run.say("launch_ended", **ending)
    return run


@pytest.mark.parametrize(
    ("ending", "age_s", "beat_age_s", "expected"),
    [
        (dict(outcome="stopped", cause="SIGTERM", saved=3), 60, 60, ("stopped", 75, 3, "SIGTERM")),
        (dict(outcome="failed", cause="KeyError", unsaved="no"), 60, 0, ("failed", 1, 1, "KeyError")),
        (dict(outcome="restarting", cause="NoLiveCells"), 60, 60, ("restarting", 3, 1, "NoLiveCells")),
        (dict(outcome="restarting", cause="NoLiveCells"), 9000, 9000, ("silent", 1, 1, "no launch has followed")),
        (None, 60, -60, ("running", 3, 1, "")),
        (None, 9000, -60, ("silent", 3, 1, "its driver is alive")),
        (None, 90, 30, ("silent", 1, 1, "its driver was killed")),
        (None, 9000, 1e9, ("silent", 1, 1, "it has logged no end")),
    ],
)
def test_each_state_has_its_reason_and_its_exit_status(tmp_path, ending, age_s, beat_age_s, expected):
    write(tmp_path, ending, time.time() - age_s)
    (tmp_path / "heartbeat").write_text(str(time.time() - beat_age_s))
    row = read_status(tmp_path)
    assert (row.state, row.exit_status, row.checkpoint, row.reason[: len(expected[3])]) == expected
    assert (row.rollouts_done, len(row.rewards), row.held_out_rewards) == (4, 3, {"reward": 0.25})


def test_a_rollback_takes_back_its_rewards_and_evaluations(tmp_path):
    with WrittenRun(tmp_path) as run:
        run.start().say("loaded", role="actor", rollout_id=None, identity=None, saves_as="a", num_rollout=9)
        for rollout, score in enumerate((0.1, 0.2, 0.3)):
            run.say("generation_ended", rollout_id=0, evaluation=True, seconds=0, at=run.now, scores={"aime": score})
            if rollout == 1:
                checkpoint = run.save()
            run.rollout()
        first, *_ = read_status(tmp_path).rewards
        run.resume(checkpoint, pause_s=5)
    row = read_status(tmp_path)
    assert (row.rollouts_done, row.rollouts_planned, row.checkpoint) == (1, 9, 0)
    assert (row.rewards, row.held_out_rewards) == ([first], {"aime": 0.2})


def test_the_command_compares_the_runs_that_have_records_and_names_each_bad_directory(tmp_path):
    first, second, stored, damaged = (tmp_path / name for name in ("a", "b", "stored", "damaged"))
    for run, rate in ((first, "1e-6"), (second, "2e-6")):
        write(run, dict(outcome="stopped", cause="SIGTERM at /data/\udcff", saved=3))
        record_launch(run, [], {"--lr": "9", "--seed": run.name})
        record_launch(run, [], {"--lr": rate, "--seed": "1", f"--only-in-{run.name}": "1"})
        record_data({"content": f"digest-{run.name}"})
    with WrittenRun(stored) as run:
        run.start().rollouts(2)
        run.finish()
    write(damaged)
    (damaged / "events.jsonl").write_text((damaged / "events.jsonl").read_text().replace("demo", "else"))

    exit_status, table, errors = status(first, tmp_path, second, damaged, stored)
    header, *rows = (" ".join(line.split()) for line in table.splitlines())
    assert header == "RUN STATE ROLLOUTS CHECKPOINT LAST REWARDS HELD OUT GOODPUT DIFFERING OPTIONS REASON"
    assert rows[1].startswith(f"{second} stopped 4/? 3 0.4")
    assert rows[1].endswith(" reward=0.25 100.0% --lr=2e-6 data=digest-b SIGTERM at /data/\\udcff")
    assert rows[2].startswith(f"{stored} finished 2/2 none ") and len(rows) == 3
    assert exit_status == 2 and "has no events.jsonl" in errors[0] and "line 1" in errors[1] and len(errors) == 2

    exit_status, text, _ = status("--json", first)
    (row,) = json.loads(text)
    assert exit_status == 75 and row.items() >= dict(directory=str(first), checkpoint=3, options={}).items()
    assert status(first, second)[0] == status(stored)[0] == 0


def test_storage_that_never_answers_ends_the_command_with_an_error(tmp_path):
    os.mkfifo(tmp_path / "events.jsonl")
    code = "import sys; from trainer_hooks.report import status; status._READ_S = 0.2; sys.exit(status.main())"
    result = subprocess.run([sys.executable, "-c", code, tmp_path], capture_output=True, text=True, timeout=60)
    assert result.returncode == 2 and f"{tmp_path} was not read within 0.2 s" in result.stderr


@pytest.mark.parametrize("command", ["status", "report"])
def test_a_reader_that_has_left_the_pipe_is_no_error(tmp_path, command):
    write(tmp_path)
    words = [sys.executable, "-m", "trainer_hooks", command, tmp_path]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as piped:
        piped.stdout.close()  # `| head` does the same.
        assert piped.communicate(timeout=60)[1] == b""
