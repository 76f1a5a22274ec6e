"""`megatron-rollout stop` and the signals, against a process that only imitates a run's phases."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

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

module._POLL_S, module._REPEAT_S, module._ECHO_S = 0.02, 0.2, 0.0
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
    assert not list(tmp_path.glob("stop*"))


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
    abandoned = listener._requests_in(tmp_path)
    assert not listener._accept_requests(tmp_path, abandoned)
    os.utime(tmp_path / REQUEST, ns=(time.time_ns() + 10**9,) * 2)  # As a waiting `stop` does.
    assert listener._accept_requests(tmp_path, abandoned) and os.listdir(tmp_path) == [ACCEPTED]


def test_a_second_stop_does_not_take_the_withdrawal_of_the_first_for_an_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(cli, "_POLL_S", 0.01)
    monkeypatch.setattr(cli, "_ANSWER_AFTER_END_S", 0.0)
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(cli.stop, [tmp_path] * 2, [0.2, 0.5]))
    assert all(not is_intact and "has answered" in message for is_intact, message in results), results
    assert not os.listdir(tmp_path)


def test_several_stops_all_wait_for_the_one_save(tmp_path, start):
    launch = start("generation", "save")
    with ThreadPoolExecutor() as pool:
        results = pool.map(cli.stop, [tmp_path] * 3, [60] * 3)
        reach(tmp_path, "save")
        assert wait_until(lambda: not list(tmp_path.glob(f"{REQUEST}*")), 60, 0.01)
        (tmp_path / "hold-save").unlink()
        assert all(is_intact and "rollout 4 is saved" in message for is_intact, message in results)
    assert ending_of(tmp_path, launch).saved == 4


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_that_arrives_twice_counts_once(monkeypatch, number):
    """`timeout` signals its child and then its group. The second one may come before the exit path has begun."""
    now = [0.0]
    monkeypatch.setattr(listener, "time", SimpleNamespace(monotonic=lambda: now[0]))
    stops, interrupts = listener.StopListener(), []
    with stops.handling_signals():
        for now[0] in (0.0, 0.001, 0.9, 1.1):
            try:
                signal.raise_signal(number)
            except KeyboardInterrupt:
                interrupts.append((now[0], stops.is_cancelled))
    assert interrupts == [(0.0, False), (1.1, number == signal.SIGINT)]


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
