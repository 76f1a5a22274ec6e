"""A stop or an error saves what the built-in trainer has trained, and leaves the event log whole."""

import io
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray
import torch
from generation_support import local_ray
from job_support import _COMMAND, _end
from test_checkpoint import Run

import tests.chaos.testbed
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.fork_servers import fork_servers
from trainer_hooks.audit.cli import main as audit
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.events import log
from trainer_hooks.stop.cli import main as stop
from trainer_hooks.stop.ending import CANCELLED, Ending
from trainer_hooks.stop.listener import listener
from trainer_hooks.trainer import checkpoint, loop
from trainer_hooks.trainer.checkpoint_files import mapped_rank
from trainer_hooks.trainer.report import Report


@pytest.fixture
def ctrl_c(monkeypatch):
    """Provide a function that sends SIGINT to the main thread."""
    monkeypatch.setattr("trainer_hooks.stop.listener._ECHO_S", 0.0)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs of a shell ignore it.
    yield lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    signal.signal(signal.SIGINT, before)


def train(run, monkeypatch, note, then, has_broken_weights=False):
    """Run two rollouts and `then` under the trainer's handling of interrupts and errors, and return the ending."""

    def rollouts(*_):
        run.rollout(0)
        run.rollout(1)
        then()

    fleet = SimpleNamespace(has_broken_weights=has_broken_weights)
    anything = SimpleNamespace(args=run.args, prompts=None, run=None, groups={}, note=note, fleet=fleet)
    monkeypatch.setattr(loop, "Runtime", lambda *_: anything)
    monkeypatch.setattr(loop, "Checkpoints", lambda *_: run.checkpoints)
    monkeypatch.setattr(loop, "train", rollouts)
    with listener.handling_signals(), ExitStack() as started:
        return loop._launch(anything, anything, started)


@pytest.mark.parametrize("again", [False, True], ids=["once", "twice"])
@pytest.mark.parametrize("rollouts", [2, 9], ids=["last", "not last"])
@pytest.mark.parametrize("phase", ["copy", "write", "publish"])
def test_ctrl_c_waits_for_the_checkpoint_unless_it_is_repeated(tmp_path, monkeypatch, ctrl_c, phase, rollouts, again):
    run = Run(tmp_path, num_rollout=rollouts, given={"output_dir"})
    notes = []
    go_on = threading.Event()

    def reach(now, path):
        if now == phase and "0000001" in str(path):
            time.sleep(0.02)  # Python would notice a signal late if it came just as the main thread begins to wait.
            ctrl_c()
            assert go_on.wait(30)

    def begin_save(directory, step, begin=run.group.begin_save):
        reach("copy", directory)
        digests = begin(directory, step)
        return lambda: reach("write", directory) or digests()

    def publish(path, text, write=checkpoint.write_atomically):
        reach("publish", path)
        write(path, text)

    def note(text):
        notes.append(text)
        if text.startswith("saving"):
            threading.Timer(0.05, ctrl_c if again else go_on.set).start()

    run.group.begin_save = begin_save
    monkeypatch.setattr(checkpoint, "write_atomically", publish)
    ending = train(run, monkeypatch, note, then=lambda: [time.sleep(0.01) for _ in range(3000)])
    saved = run.names()
    go_on.set()
    run.written()
    assert saved == ([0] if again else [0, 1])
    assert ending == Ending("stopped", "Ctrl-C", *((None, CANCELLED) if again else (1, None)))
    assert notes[0].startswith("saving rollout 1") and len(notes) == 2
    assert notes[1].endswith(f"checkpoint is {tmp_path}/rollout-{saved[-1]:07d}; the same command resumes from it")


def test_an_error_waits_for_the_checkpoint_too(tmp_path, monkeypatch):
    run = Run(tmp_path, save_interval=2)
    run.group.fast.clear()
    ending = train(run, monkeypatch, lambda _: threading.Timer(0.05, run.group.fast.set).start(), then=lambda: 1 / 0)
    assert run.names() == [1] and ending == Ending("failed", "ZeroDivisionError: division by zero", saved=1)
    assert "ZeroDivisionError" in (tmp_path / "error.log").read_text()


@pytest.mark.parametrize(
    ("options", "fault", "reason"),
    [
        ({}, "", None),
        ({"save": None, "save_interval": None}, "", "it has no --save or --save-interval"),
        ({}, "step", "a rollout is only partly trained"),
        ({}, "cells", "its last save has failed (NoLiveCells: none is left)"),
        ({}, "weights", "its weights make every server compute NaN"),
    ],
)
def test_an_error_saves_the_last_trained_rollout_or_says_why_not(tmp_path, monkeypatch, options, fault, reason):
    run = Run(tmp_path, **{"save_interval": 20} | options)

    def fail():
        if not fault and not options:  # It lacks its run.json, and so no resume has seen it.
            (tmp_path / "rollout-0000001").mkdir()
        if fault == "step":
            run.group.arbiter.committed["actor"] = (2, 0)
        elif fault == "cells":
            run.group.begin_save = no_cell
        raise KeyError("label")

    ending = train(run, monkeypatch, print, fail, has_broken_weights=fault == "weights")
    assert ending == Ending("failed", "KeyError: 'label'", None if reason else 1, reason)
    assert [path.name for path in checkpoint.complete(tmp_path)] == ["rollout-0000001"] * (not reason)


def no_cell(*_):
    raise NoLiveCells("none is left")


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_a_closed_pipe_does_not_prevent_the_save(tmp_path, monkeypatch, error):
    class ClosedPipe(io.StringIO):
        def write(self, _):
            raise BrokenPipeError

    def end():
        raise error

    monkeypatch.setattr(sys, "stderr", ClosedPipe())
    ending = train(run := Run(tmp_path, save_interval=20), monkeypatch, Report(tmp_path, 9).note, end)
    assert ending.saved == 1 and run.names() == [1]


def test_a_failed_copy_raises_in_the_training_loop(tmp_path):
    run = Run(tmp_path)
    run.group.begin_save = no_cell
    with pytest.raises(NoLiveCells):
        run.rollout(0)


@pytest.mark.parametrize("outlast_failures", [False, True])
@pytest.mark.parametrize("call", ["write", "fsync"])
def test_ctrl_c_within_a_write_leaves_the_event_log_whole(tmp_path, monkeypatch, call, outlast_failures):
    def interrupted(*arguments, real=getattr(os, call)):  # noqa: B008
        real(*arguments)
        raise KeyboardInterrupt

    with log.EventLog(tmp_path / "events.jsonl", outlast_failures=outlast_failures) as events:
        events.append("run_started", run="demo", trainer_cells=1, rollout_cells=1)
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(os, call, interrupted)
            events.append("run_finished", rollouts=1)
        events.append("run_finished", rollouts=2)
    found = [event.get("rollouts") for event in log.read_events(events.path)]
    assert found == ([None, 2] if call == "write" and not outlast_failures else [None, 1, 2])


# -- whole jobs ---------------------------------------------------------------------------------------------------------

_MODULES = ["preloaded", "trainer_hooks.trainer.loop", "megatron_rollout.rank.worker"]
_TINY = "--num-trainer-cells 1 --colocate --warmup-steps 0 --rollout-batch-size 2 --n-samples-per-prompt 2"


@pytest.fixture
def ray_address(ctrl_c, monkeypatch):
    """Start a Ray node for all jobs. Drivers and workers are forks of a process that has done the imports."""
    site = Path(tests.chaos.testbed.__file__).with_name("site")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(site), *sys.path]))
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # Otherwise drivers replace the loopback address.
    with fork_servers({sys.executable: _MODULES}, {}) as servers:
        for name, value in servers.variables.items():
            monkeypatch.setenv(name, value)
        with local_ray(4):
            yield ray.get_runtime_context().gcs_address


def newest_begun(output):
    return max((int(path.stem.split("-")[1]) for path in output.glob("checkpoints/rollout-*")), default=-1)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_run_resumes_from_the_newest_checkpoint_that_had_begun(tmp_path, ray_address):
    """Each start checks the interrupt before it. Half of the signals come during the save that should end the run."""
    saved = -1
    for seed in [*range(6), None]:
        rng = random.Random(seed)
        target = saved + rng.randint(1, 2)
        last = seed is None or seed % 2 == 1
        options = f"--output-dir {tmp_path} --save {tmp_path}/checkpoints --save-interval 1 {_TINY}".split()
        options += ["--ray-address", ray_address, "--num-rollout", str(target + 1 if last else 1000)]
        job = subprocess.Popen([*_COMMAND, *options], stderr=subprocess.PIPE, text=True, start_new_session=True)
        try:
            deadline = time.monotonic() + 120
            while newest_begun(tmp_path) < target:
                assert job.poll() is None and time.monotonic() < deadline, job.poll() and job.stderr.read()
                time.sleep(0.001)
            if seed is not None:
                time.sleep(rng.uniform(0, 0.02 if last else 0.3))
                begun = newest_begun(tmp_path)
                unfinished = bool(list(tmp_path.glob("checkpoints/*.partial")))
                os.killpg(job.pid, signal.SIGINT)
            said = job.communicate(timeout=120)[1]
        finally:
            _end(job)
        assert re.findall(r"resumed after (\d+) rollouts", said) == [str(saved + 1)] * (saved >= 0), said
        assert job.returncode == (0 if seed is None else 130), said
        saved = newest_begun(tmp_path)
        assert not list(tmp_path.glob("checkpoints/*.partial")), said
        if seed is not None:
            assert saved >= begun
            print(f"seed {seed}: checkpoint {begun} was {'being saved' if unfinished else 'complete'}; {saved} is kept")
    assert audit([str(tmp_path)]) == 0


@pytest.mark.e2e
@pytest.mark.parametrize("layout", ["--colocate", "--num-rollout-cells 1"])
def test_stop_saves_the_last_trained_rollout_and_only_ends_one_launch(tmp_path, ray_address, layout):
    options = f"--output-dir {tmp_path} --save-interval 1000 {_TINY.replace('--colocate', layout)}".split()
    command = [*_COMMAND, *options, "--ray-address", ray_address, "--num-rollout"]
    job = subprocess.Popen([*command, "1000"], stderr=subprocess.PIPE, text=True, start_new_session=True)
    try:
        metrics = tmp_path / "metrics.jsonl"
        assert wait_until(lambda: metrics.exists() and '"rollout_id": 2' in metrics.read_text(), 240, 0.05)
        assert stop([str(tmp_path)]) == 0
        said = job.communicate(timeout=60)[1]
    finally:
        _end(job)
    *events, end = log.read_events(tmp_path / "events.jsonl")
    trained = max(event["rollout_id"] for event in events if event.kind == "committed")
    assert job.returncode == 130 and audit([str(tmp_path)]) == 0, said
    assert end.fields == {"outcome": "stopped", "cause": "megatron-rollout stop", "saved": trained}, said
    resumed = subprocess.run([*command, str(trained + 3), "--lr", "0.5"], capture_output=True, text=True, timeout=240)
    assert resumed.returncode == 0 and f"resumed after {trained + 1} rollouts" in resumed.stderr, resumed.stderr
    assert re.search(rf"changes --num-rollout 1000 \(now {trained + 3}\), --lr \S+ \(now 0.5\)\n", resumed.stderr)
    assert audit([str(tmp_path)]) == 0


@pytest.fixture
def start(ray_address):
    """Return a function that starts a tiny job in a directory, with its output in a pipe."""
    jobs = []

    def start(output, options):
        command = [*_COMMAND, *f"--output-dir {output} --ray-address {ray_address} {_TINY} {options}".split()]
        pipe = dict(stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        jobs.append(subprocess.Popen(command, start_new_session=True, **pipe))
        return jobs[-1]

    yield start
    for job in jobs:
        _end(job)
        job.stdout.close()


def logged(output, kind):
    path = output / "events.jsonl"
    return [event for event in (log.read_events(path) if path.exists() else ()) if event.kind == kind]


def until(job, condition):
    assert wait_until(lambda: job.poll() is not None or condition(), 240, 0.05)
    assert job.poll() is None, job.stdout.read()


def finish(job, status=0):
    said = job.communicate(timeout=240)[0]
    assert job.returncode == status, said
    return said


@pytest.mark.e2e
def test_ctrl_c_that_also_ends_tee_saves(tmp_path, start):
    job = start(tmp_path, "--save-interval 1000 --num-rollout 1000")
    until(job, lambda: len(logged(tmp_path, "accepted")) > 1)
    job.stdout.close()
    job.send_signal(signal.SIGINT)
    assert job.wait(120) == 130
    trained = logged(tmp_path, "committed")[-1]["rollout_id"]
    assert logged(tmp_path, "launch_ended")[0].fields == {"outcome": "stopped", "cause": "Ctrl-C", "saved": trained}
    assert checkpoint.complete(tmp_path / "checkpoints") == [tmp_path / f"checkpoints/rollout-{trained:07d}"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_sigterm_while_the_critic_is_restored_reports_the_loss(tmp_path, start):
    options = "--advantage-estimator ppo --use-fault-tolerance --save-interval 4 --num-rollout 9"
    job = start(tmp_path, f"{options} --enable-fault-injection --inject-fault convert:SIGKILL:trainer:0@7")
    until(job, lambda: logged(tmp_path, "checkpoint"))
    (file,) = tmp_path.glob("checkpoints/rollout-0000003/critic/*")
    kept = file.rename(tmp_path / "kept")
    os.mkfifo(file)  # This stands for the time that a large checkpoint takes to read.
    with file.open("wb") as pipe:
        kept.replace(file)
        job.send_signal(signal.SIGTERM)
        time.sleep(1)
        pipe.write(file.read_bytes())
    # The roles are restored in the order in which they have started.
    assert re.search(
        r"is lost, because .* cells hold step 3 of rollout 3, and not step 3 of rollout 6", finish(job, 130)
    )
    assert checkpoint.complete(tmp_path / "checkpoints") == [file.parents[1]]
    assert "resumed after 4 rollouts" in finish(start(tmp_path, options))
    assert audit([str(tmp_path)]) == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_branch_repeats_its_parent_to_the_bit_and_leaves_it_as_it_is(tmp_path, start):
    options = "--advantage-estimator ppo --deterministic --save-interval 2 --num-rollout 4 --weight-decay 0.1"
    options += " --lr 0.001 --lr-warmup-iters 0 --num-steps-per-rollout 2"
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    finish(start(parent, options))
    before = {path: path.read_bytes() for path in parent.rglob("*") if path.is_file()}
    assert f"--from {parent}:1 --output-dir {parent}-branch-1" in finish(
        start(parent, f"{options} --from {parent}:1"), 2
    )
    shorter = f"{options} --from {parent}:1 --num-steps-per-rollout 1"
    assert "pass --lr-decay-iters 6" in finish(start(branch, shorter), 2)
    said = finish(start(branch, f"{options} --from {parent}:1"))
    assert "the actor's next learning rate is 0.0005\n" in said and "changes" not in said
    for role in ("actor", "critic"):
        old, expected, got = (
            mapped_rank(run / f"checkpoints/rollout-000000{rollout}/{role}/rank-00000.pt")["model"]
            for run, rollout in ((parent, 1), (parent, 3), (branch, 3))
        )
        torch.testing.assert_close(got, expected, atol=0, rtol=0)
        assert not all(torch.equal(old[name], got[name]) for name in got)
    said = finish(start(branch, f"{options} --from {parent}:1 --load {branch}/checkpoints --num-rollout 5"))
    assert "changes --num-rollout 4 (now 5)\n" in said and "next learning rate is 0.0002, and was 0\n" in said
    assert audit([str(branch)]) == 0 and all(path.read_bytes() == data for path, data in before.items())
