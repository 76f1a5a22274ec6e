"""benchmarks/run_gpu.py kills every process of a step, and counts only observed passes."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import ROOT, shapes
from benchmarks.server import bench_rollouts, profile_timeline
from megatron_rollout.model.hf_config import read_architecture

sys.path.insert(0, str(ROOT / "tests/release"))

import gpu_verdicts  # noqa: E402
import run_gpu  # noqa: E402

# This step starts a process in its own session, which gets no signal from its parent and is orphaned.
STEP = """
import pathlib, subprocess, sys, time
deaf = "import signal, time; [signal.signal(s, signal.SIG_IGN) for s in (2, 15)]; print(flush=True); time.sleep(600)"
start = f"import subprocess, sys; p = subprocess.Popen([sys.executable, '-c', {deaf!r}], stdout=subprocess.PIPE,"
start += " start_new_session=True); p.stdout.readline(); print(p.pid)"
pid = subprocess.run([sys.executable, "-c", start], stdout=subprocess.PIPE, text=True).stdout
out = pathlib.Path(sys.argv[1])
(out / "pid").write_text(pid)
try:
    time.sleep(600)
finally:
    (out / "ended").touch()
"""


# The step's time limit starts only once its child process is running.
RUN = """
import json, pathlib, run_gpu, subprocess, sys, time
out = pathlib.Path(sys.argv[1])
class Popen(subprocess.Popen):
    def wait(self, timeout=None):
        while not (out / "pid").exists():
            time.sleep(0.01)
        return super().wait(timeout)
subprocess.Popen = Popen
print(json.dumps(run_gpu.run(f"{out}/step.py {{out}}", 1.0, out, out / "log")))
"""


@pytest.mark.e2e
def test_a_step_that_times_out_kills_its_processes(tmp_path: Path) -> None:
    (tmp_path / "step.py").write_text(STEP)
    command = [sys.executable, "-c", RUN, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT / "tests/release", stdout=subprocess.PIPE, timeout=100, check=True)
    assert json.loads(done.stdout)["status"] == "out of time"
    assert (tmp_path / "ended").exists(), "it could not clean up"
    orphan = int((tmp_path / "pid").read_text())
    with pytest.raises(ProcessLookupError):
        os.kill(orphan, 0)
    stacks = (tmp_path / "stacks.txt").read_text()
    assert 'step.py", line 10 in <module>' in stacks
    assert 'File "<string>", line 1' in stacks.split(f"Python stacks of process {orphan}:")[1].split("\n==")[0]


def test_the_command_works_without_an_installed_package(tmp_path):
    bare = os.path.realpath(sys.executable)  # This is outside the virtual environment.
    done = subprocess.run([bare, ROOT / "benchmarks/run_gpu.py", "--help"], cwd=tmp_path, capture_output=True)
    assert done.returncode == 0 and b"--sglang-python" in done.stdout, done.stderr


def test_the_stock_steps_come_first_and_a_step_that_runs_out_of_time_stops_no_other(tmp_path, monkeypatch):
    ran = []

    def run(command, *_):
        ran.append(command)
        return {"status": "out of time", "seconds": 1.0, "result": ""}

    monkeypatch.setattr(run_gpu, "run", run)
    monkeypatch.setattr(run_gpu, "_machine", dict)
    pythons = ("sglang", "newest", "slime", "slime-main", "miles")
    options = ["--output", str(tmp_path), *(f"--{name}-python=P" for name in pythons)]
    monkeypatch.setattr(sys, "argv", ["run_gpu.py", *options])
    assert run_gpu.main() == 1 and len(ran) == len(run_gpu.STEPS)
    assert "steps-stock" in ran[0] and "tests/image" in ran[1]


@pytest.mark.e2e
def test_what_runs_beside_a_step_is_awaited_and_does_not_count(tmp_path):
    beside = "-c 'import time; time.sleep(0.3); print(1); exit(1)'"
    # `run` kills every child of its process at the end, so it gets a process of its own.
    code = "import pathlib, run_gpu, sys; out, step, beside = pathlib.Path(sys.argv[1]), *sys.argv[2:]\n"
    code += "print(run_gpu.run(step, 60, out, out / 'log', beside)['status'])"
    command = [sys.executable, "-c", code, str(tmp_path), "-c 'print({})'", beside]
    status = subprocess.check_output(command, cwd=ROOT / "tests/release", text=True, timeout=100)
    assert status == "passed\n" and (tmp_path / "beside.log").read_text() == "1\n"


def test_a_timeline_counts_the_gpus_waits_once():
    events = [dict(cat="kernel", name=name, ts=at, dur=2000) for name, at in (("a", 1000), ("b", 2000), ("a", 9000))]
    found = profile_timeline.summary([*events, dict(cat="cuda_runtime", name="launch", ts=0, dur=50_000)])
    assert (found["gpu_span_s"], found["gpu_busy_s"], found["long_gaps"][0]) == (0.01, 0.005, (3.0, 5.0))
    assert found["kernels"] == {"a": (2, 4.0), "b": (1, 2.0)}


def test_a_comparison_that_is_interrupted_keeps_its_ratios_so_far(tmp_path, monkeypatch):
    async def run_server(label, command, model, plan, scale, measured=None):
        if label.startswith("sglang"):  # The better policy counts.
            speed = 100 if command.endswith("--schedule-policy fcfs") else 80
            return {"start_s": 1, "short": {"tokens_per_s": speed}, "agent": {"tokens_per_s": 50}}, []
        measured({"start_s": 2, "short": {"tokens_per_s": 120}})
        raise TimeoutError

    output = tmp_path / "rollouts.json"
    output.write_text(json.dumps({"ratio": {"moonlight": {"short": 1.3}}}))
    monkeypatch.setattr(bench_rollouts, "run_server", run_server)
    monkeypatch.setattr(bench_rollouts, "_checkpoint", lambda shape, directory: directory)
    monkeypatch.setattr(sys, "argv", ["bench_rollouts.py", "--sglang", "S", "--output", str(output)])
    with pytest.raises(TimeoutError):
        bench_rollouts.main()
    assert json.loads(output.read_text())["ratio"] == {"moonlight": {"short": 1.3}, "qwen3-4b": {"short": 1.2}}


def test_sglang_also_runs_with_replayssm_and_its_best_run_counts(tmp_path, monkeypatch):
    async def run_server(label, command, model, plan, scale, measured=None):
        replays = "--enable-linear-replayssm" in plan.sglang_flags
        assert not (replays and "extra_buffer" in plan.sglang_flags)
        if label == "sglang_replayssm_cached":
            raise bench_rollouts.ServerError("it has exited")
        short, document = (120, 120) if measured else (150, 50) if replays else (100, 100)
        figures = {"short": {"tokens_per_s": short}, "document": {"tokens_per_s": document}}
        if measured:
            measured(figures)
        return figures, []

    output = tmp_path / "rollouts.json"
    monkeypatch.setattr(bench_rollouts, "run_server", run_server)
    monkeypatch.setattr(bench_rollouts, "_checkpoint", lambda shape, directory: directory)
    monkeypatch.setattr(sys, "argv", f"bench --model qwen3.5-4b --sglang S --skip-logprobs --output {output}".split())
    assert bench_rollouts.main() == 0
    result = json.loads(output.read_text())
    assert result["ratio"] == {"qwen3.5-4b": {"short": 0.8, "document": 1.2}}
    assert result["runs"]["qwen3.5-4b"]["sglang_replayssm_cached"] == {"error": "it has exited"}


@pytest.mark.parametrize("model", bench_rollouts.PLANS)
def test_the_engine_accepts_the_config_of_each_compared_model(model, tmp_path):
    layers = read_architecture(shapes.write_config(model, tmp_path)).num_layers
    assert layers == shapes.SHAPES[model]["num_hidden_layers"]


def test_only_steps_that_passed_unchanged_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[str] = []
    status, machine = "passed", {"device": "1 x GPU"}

    def run(command: str, *_: Any) -> dict[str, Any]:
        ran.append(command)
        return {"status": status, "seconds": 1.0, "result": ""}

    def main(*options: str) -> tuple[int, list[str]]:
        ran.clear()
        monkeypatch.setattr(sys, "argv", ["run_gpu.py", "--output", str(tmp_path), *options])
        return run_gpu.main(), list(ran)

    monkeypatch.setattr(run_gpu, "STEPS", (run_gpu.Step("a", "full", 9, "quick"),))
    monkeypatch.setattr(run_gpu, "run", run)
    monkeypatch.setattr(run_gpu, "_machine", lambda: machine)
    assert main("--quick") == (0, ["quick"])
    assert main("--budget", "1") == (1, []), "no time was left"
    assert main() == (0, ["full"])
    assert main() == (0, [])
    machine, status = {"device": "2 x GPU"}, "partly skipped"
    assert main() == (0, ["full"])
    assert main() == (0, [])
    status = "skipped"
    assert main("--again", "a") == (1, ["full"])
    assert main("--quick") == (0, ["quick"])
    status = "passed"
    monkeypatch.setattr(run_gpu, "STEPS", (run_gpu.Step("a", "compare {sglang}", 9),))
    assert main() == (1, []), "a comparison without SGLang is still owed"
    assert main("--sglang-python", "other") == (0, ["compare other"])


def test_the_setup_runs_until_it_succeeds(tmp_path, monkeypatch):
    ran = []

    def run(command, *_):
        if command.startswith("env sh"):
            return {"status": "failed" if subprocess.call(shlex.split(command)) else "passed"}
        ran.append(command)
        return {"status": "failed", "seconds": 1.0, "result": ""}

    commands = dict(a="a {sglang}", b="b {sglang}", c="c {sglang}", d="d", e="e")
    monkeypatch.setattr(run_gpu, "STEPS", [run_gpu.Step(name, command, 9) for name, command in commands.items()])
    monkeypatch.setattr(run_gpu, "run", run)
    monkeypatch.setattr(run_gpu, "_machine", dict)
    monkeypatch.setattr(run_gpu.tempfile, "tempdir", str(tmp_path))
    fails_once = f"echo >> {tmp_path}/tries; [ $(wc -l < {tmp_path}/tries) -gt 1 ]"
    options = ["--sglang-python", "S", "--sglang-setup", fails_once, "--only", *"abce"]
    monkeypatch.setattr(sys, "argv", ["run_gpu.py", "--output", str(tmp_path), *options])
    run_gpu.main()
    assert ran == ["b S", "c S", "e"] and (tmp_path / "tries").read_text() == "\n\n"


def test_the_manual_shows_failures_commits_and_steps_that_never_ran(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_verdicts, "VERDICTS", tmp_path / "verdicts.json")

    def ran(status, commit="today", device="1 x NVIDIA H200"):
        return dict(status=status, commit=commit, machine={"device": device}, result="/some/path")

    gpu_verdicts.add({"engine": ran("failed", "earlier"), "node": ran("failed"), "runs": ran("passed")})
    gpu_verdicts.add(
        {"node": ran("passed"), "runs": ran("out of time", device="2 x B200"), "doctor": {"status": "not run"}}
    )
    gpu_verdicts.add({"engine": ran("passed")})
    with pytest.raises(ValueError, match="ran on CPU"):
        gpu_verdicts.add({"runs": ran("passed", device="CPU, 2 cores")})
    monkeypatch.setattr(gpu_verdicts, "LIMITS", {("engine", "earlier"): "Outdated.", ("runs", "today"): "It hangs."})
    lines, covers = list(gpu_verdicts.section()), gpu_verdicts.COVERS
    assert [line for line in lines if line.startswith("| ")] == [
        f"| {covers['engine']} | Passed | `today` |  |",
        f"| {covers['node']} | **Passed on retry** | `today` |  |",
        f"| {covers['runs']} | **Out of time** on 2 x B200 | `today` | It hangs. |",
    ]
    assert f"- {covers['doctor']}" in lines and f"- {covers['node']}" not in lines
    assert "/some/path" not in gpu_verdicts.VERDICTS.read_text()


def test_every_step_of_gpu_tests_says_what_it_covers():
    tests = {step.name for step in run_gpu.STEPS if "-m pytest" in step.command}
    assert tests <= gpu_verdicts.COVERS.keys() <= {step.name for step in run_gpu.STEPS}
