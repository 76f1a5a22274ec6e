"""`megatron-rollout stop` and the signals, against a process that only imitates a run's phases."""

import os
import signal
import subprocess
import sys
import threading

import pytest

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.stop import ACCEPTED, REQUEST, cli, listener
from trainer_hooks.stop.ending import Ending, log_ending

#: It stays in each phase for as long as the file `hold-PHASE` exists.
LAUNCH = """
import sys, time
from pathlib import Path
from trainer_hooks.events.log import EventLog
from trainer_hooks.stop import listener as module
from trainer_hooks.stop.ending import CANCELLED, Ending, log_ending
from trainer_hooks.stop.listener import listener

module._POLL_S, module._REPEAT_S = 0.02, 0.2
run = Path(sys.argv[1])

def phase(name):
    (run / f"in-{name}").touch()
    while (run / f"hold-{name}").exists():
        time.sleep(0.01)
    (run / f"done-{name}").touch()

with listener.handling_signals(), listener.accepting_requests(run):
    with EventLog(run / "events.jsonl") as log:
        log.append("run_started", run="demo", trainer_cells=1, rollout_cells=1)
    try:
        try:
            phase("finalizer")
        except KeyboardInterrupt:
            pass
        with listener.deferred("training"):
            phase("training")
        phase("generation")
        sys.exit(0)
    except KeyboardInterrupt as error:
        listener.begin_exit()
        ending = Ending("stopped", listener.cause_of(error), unsaved=CANCELLED)
    try:
        if not listener.is_cancelled:
            phase("save")
            ending = Ending("stopped", ending.cause, saved=4)
    except KeyboardInterrupt:
        pass
    log_ending(run, ending)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a launch, which is held in the given phases, and waits until it is in the first."""
    monkeypatch.setattr(cli, "_POLL_S", 0.02)
    processes = []

    def start(*held):
        for name in held:
            (tmp_path / f"hold-{name}").touch()
        processes.append(subprocess.Popen([sys.executable, "-c", LAUNCH, tmp_path]))
        reach(tmp_path, held[0])
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def reach(run, phase):
    assert wait_until((run / f"in-{phase}").exists, 60, 0.01)


def ending_of(run, launch):
    assert launch.wait(60) == 0
    return Ending(**read_events(run / "events.jsonl")[-1].fields)


def stop_in_background(run):
    statuses = []
    thread = threading.Thread(target=lambda: statuses.append(cli.main([str(run)])), daemon=True)
    thread.start()
    assert wait_until((run / ACCEPTED).exists, 60, 0.01)
    return lambda: thread.join(60) or statuses[0]


@pytest.mark.parametrize("phase", ["generation", "finalizer"])
def test_stop_interrupts_generation_even_if_the_first_interrupt_is_swallowed(tmp_path, start, capsys, phase):
    launch = start(phase, "generation")
    assert cli.main([str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith("by megatron-rollout stop. Its training up to rollout 4 is saved.\n")
    assert ending_of(tmp_path, launch).saved == 4 and not (tmp_path / "done-generation").exists()
    assert not {REQUEST, ACCEPTED} & set(os.listdir(tmp_path))


def test_stop_lets_training_finish_and_sigterm_does_not_cancel_its_save(tmp_path, start):
    launch = start("training", "save")
    status = stop_in_background(tmp_path)
    launch.send_signal(signal.SIGTERM)
    (tmp_path / "hold-training").unlink()
    reach(tmp_path, "save")
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
        launch.send_signal(number)
    (tmp_path / "hold-save").unlink()
    assert status() == 0 and ending_of(tmp_path, launch).saved == 4
    assert (tmp_path / "done-training").exists() and not (tmp_path / "in-generation").exists()


def test_a_second_ctrl_c_cancels_the_save_and_stop_reports_the_loss(tmp_path, start, capsys):
    launch = start("generation", "save")
    launch.send_signal(signal.SIGINT)
    reach(tmp_path, "save")
    status = stop_in_background(tmp_path)
    launch.send_signal(signal.SIGINT)
    assert status() == 1 and "is lost, because a second Ctrl-C has cancelled the save" in capsys.readouterr().err
    assert ending_of(tmp_path, launch).cause == "Ctrl-C"


def test_stop_notices_a_launch_that_is_killed_in_its_save(tmp_path, start, monkeypatch, capsys):
    launch = start("generation", "save")
    status = stop_in_background(tmp_path)
    launch.kill()
    monkeypatch.setattr(cli, "_SILENT_S", 0.1)
    assert status() == 1 and "has died before it could log its end" in capsys.readouterr().err


def test_a_request_that_nobody_waits_for_stops_no_later_launch(tmp_path):
    (tmp_path / REQUEST).touch()
    abandoned_at = listener._touched_at(tmp_path / REQUEST)
    assert not listener._accept_request(tmp_path, abandoned_at)
    os.utime(tmp_path / REQUEST, ns=(abandoned_at + 10**9,) * 2)  # As a waiting `stop` does.
    assert listener._accept_request(tmp_path, abandoned_at) and os.listdir(tmp_path) == [ACCEPTED]


@pytest.mark.parametrize(
    ("last", "status", "part"),
    [
        (("run_finished", {"rollouts": 3}), 0, "The run has finished."),
        (("launch_ended", {"outcome": "failed", "cause": "KeyError"}), 0, "The run has failed: KeyError."),
        (("generated", {"rollout_id": 0, "cell": 0, "samples": []}), 1, "It has died"),
    ],
)
def test_without_a_launch_the_request_is_withdrawn(tmp_path, monkeypatch, capsys, last, status, part):
    monkeypatch.setattr(cli, "_ANSWER_AFTER_END_S", 0.0)
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="demo", trainer_cells=1, rollout_cells=1)
        log.append(last[0], **last[1])
    assert cli.main([str(tmp_path), "--timeout", "0"]) == status
    assert part in "".join(capsys.readouterr()) and os.listdir(tmp_path) == ["events.jsonl"]


def test_a_missing_directory_is_one_error(tmp_path, capsys):
    assert cli.main([str(tmp_path / "typo")]) == 2
    assert capsys.readouterr().err.startswith(f"error: {tmp_path}/typo: No such file or directory; give a run's")


def test_a_launch_that_has_logged_nothing_does_not_change_how_the_run_has_ended(tmp_path):
    log_ending(tmp_path, Ending("failed", "Ray has not started"))
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="demo", trainer_cells=1, rollout_cells=1)
        log.append("run_finished", rollouts=3)
    log_ending(tmp_path, Ending("failed", "Ray has not started"))
    assert [event.kind for event in read_events(log.path)] == ["run_started", "run_finished"]
