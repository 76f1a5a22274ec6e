"""A full disk costs optional files and not the run. One that is full or read-only at the start gets one line."""

import json
import resource
import subprocess
import sys

import pytest

from trainer_hooks.failures import save_traceback
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.profiling import Profile
from trainer_hooks.trainer.report import Report


def test_metrics_catch_up_when_there_is_room_again(tmp_path):
    report, limits = Report(str(tmp_path), 5), resource.getrlimit(resource.RLIMIT_FSIZE)
    report.note = lambda text: None
    for rollout_id in range(5):
        if rollout_id in (2, 3):  # The first of these lines is torn.
            resource.setrlimit(resource.RLIMIT_FSIZE, (report.path.stat().st_size + 20, limits[1]))
        try:
            report.evaluation(rollout_id, {"eval/reward": 0.5})
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert len(Report(str(tmp_path), 5).evaluations) == [1, 2, 2, 3, 5][rollout_id]
    assert [json.loads(line)["rollout_id"] for line in report.path.read_text().splitlines()] == [0, 1, 2, 3, 4]


def test_a_timeline_that_does_not_fit_is_left_out(tmp_path, caplog):
    profile = Profile(parse_args(["--profile", "--output-dir", str(tmp_path)]))
    (tmp_path / "timeline.partial").symlink_to("/dev/full")
    profile.reached(3, {}, {})
    assert "timeline.json cannot be written" in caplog.text and not any(tmp_path.iterdir())


def test_an_error_refers_only_to_a_log_that_was_written(tmp_path):
    assert save_traceback(ValueError("first"), str(tmp_path)) == f" (details: {tmp_path}/error.log)"
    assert "ValueError: first" in (tmp_path / "error.log").read_text()
    assert save_traceback(ValueError("second"), str(tmp_path / "error.log")) == ""


def on_tmpfs(directory, mount_options):
    """Run a short job on a file system that only it sees. Return its exit status and its lines."""
    if subprocess.run(["sh", "-c", "unshare -rm mount -t tmpfs none .", "-"], cwd=directory).returncode:
        pytest.skip("needs mount namespaces")
    job = f"{sys.executable} -m trainer_hooks.trainer --colocate --num-trainer-cells 1 --heartbeat-misses 60"
    job += f" --warmup-steps 2 --num-rollout 12 --output-dir {directory}/run"
    script = f"mount -t tmpfs -o {mount_options} none {directory} && {job}"
    ended = subprocess.run(["unshare", "-rm", "sh", "-c", script], capture_output=True, text=True, timeout=280)
    return ended.returncode, [line for line in ended.stderr.splitlines() if not line.startswith("waiting for")]


@pytest.mark.e2e
@pytest.mark.parametrize(("options", "cause"), [("ro,size=1m", "Read-only"), ("size=100k", "No space left")])
@pytest.mark.machine
def test_a_run_that_cannot_begin_gets_one_line(tmp_path, options, cause):
    status, (line,) = on_tmpfs(tmp_path, options)
    assert status == 2 and line.startswith("error: --output-dir ") and cause in line


@pytest.mark.slow
def test_a_run_finishes_on_a_disk_that_fills(tmp_path):
    status, lines = on_tmpfs(tmp_path, "size=700k")
    assert status == 0 and any(line.startswith("evaluation before rollout 12") for line in lines), lines
    assert sum("run/samples cannot be written" in line for line in lines) == 1, lines
    # After two warm-up steps, no response is right.
    assert any(line.startswith("The reward favored no response in the last 3 rollouts") for line in lines), lines
