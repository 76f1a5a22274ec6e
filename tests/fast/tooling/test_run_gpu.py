"""benchmarks/run_gpu.py kills every process of a step, and counts only observed passes."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))

import gpu_verdicts  # noqa: E402
import prepare_gpu  # noqa: E402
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
    done = subprocess.run(command, cwd=BENCHMARKS, stdout=subprocess.PIPE, timeout=100, check=True)
    assert json.loads(done.stdout)["status"] == "out of time"
    assert (tmp_path / "ended").exists(), "it could not clean up"
    orphan = int((tmp_path / "pid").read_text())
    with pytest.raises(ProcessLookupError):
        os.kill(orphan, 0)
    stacks = (tmp_path / "stacks.txt").read_text()
    assert 'step.py", line 10 in <module>' in stacks
    assert 'File "<string>", line 1' in stacks.split(f"Python stacks of process {orphan}:")[1].split("\n==")[0]


def test_preparations_overlap_and_a_failure_stops_only_what_needs_it(tmp_path: Path) -> None:
    async def run() -> dict[str, Any]:
        jobs = prepare_gpu.Jobs(tmp_path)
        jobs.add("reader", ["timeout", "60", "cat", tmp_path / "pipe"])
        jobs.add("writer", ["timeout", "60", "sh", "-c", f"echo both ran > {tmp_path}/pipe"])
        jobs.add("broken", ["false"])
        jobs.add("later", ["cat", tmp_path / "reader.log"], ("reader",))
        jobs.add("never", ["true"], ("reader", "broken"))
        return {name: (await task)["status"] for name, task in jobs.tasks.items()}

    os.mkfifo(tmp_path / "pipe")
    assert asyncio.run(run()) == {"reader": 0, "writer": 0, "broken": 1, "later": 0, "never": "it needs broken"}
    assert (tmp_path / "later.log").read_text() == "both ran\n"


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
    monkeypatch.setattr(run_gpu, "WEIGHTS", tmp_path / "weights")
    monkeypatch.setattr(run_gpu, "_machine", lambda: machine)
    monkeypatch.setattr(run_gpu, "product_digest", lambda: "the same")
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


def test_the_setup_runs_until_it_succeeds_and_the_weights_go_when_no_step_needs_them(tmp_path, monkeypatch):
    ran = []

    def run(command, *_):
        if command.startswith("env sh"):
            return {"status": "failed" if subprocess.call(shlex.split(command)) else "passed"}
        ran.append((command, run_gpu.WEIGHTS.exists()))
        run_gpu.WEIGHTS.mkdir(exist_ok=True)
        return {"status": "failed", "seconds": 1.0, "result": ""}

    commands = dict(a="a {sglang}", b="b {sglang} {weights} {tests}", c="c {sglang} {weights}", d="d {weights}", e="e")
    monkeypatch.setattr(run_gpu, "STEPS", [run_gpu.Step(name, command, 9) for name, command in commands.items()])
    for name, value in dict(run=run, _machine=dict, product_digest=str, WEIGHTS=tmp_path / "weights").items():
        monkeypatch.setattr(run_gpu, name, value)
    monkeypatch.setattr(run_gpu.tempfile, "tempdir", str(tmp_path))
    fails_once = f"echo >> {tmp_path}/tries; [ $(wc -l < {tmp_path}/tries) -gt 1 ]"
    options = ["--sglang-python", "S", "--sglang-setup", fails_once, "--without-tests", "--only", *"abce"]
    monkeypatch.setattr(sys, "argv", ["run_gpu.py", "--output", str(tmp_path), *options])
    run_gpu.main()
    assert ran == [("b S {weights} ''", False), ("c S {weights}", True), ("e", False)]
    assert (tmp_path / "tries").read_text() == "\n\n" and not run_gpu.WEIGHTS.exists()


def test_the_steps_run_exactly_the_files_of_the_gpu_tests() -> None:
    named = {word for step in run_gpu.STEPS for word in step.command.split() if word.startswith("tests/")}
    root = BENCHMARKS.parent
    assert named == {str(path.relative_to(root)) for path in root.glob("tests/gpu/test_*.py")}


def test_the_manual_shows_failures_outdated_passes_and_steps_that_never_ran(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_verdicts, "VERDICTS", tmp_path / "verdicts.json")
    monkeypatch.setattr(gpu_verdicts, "product_digest", lambda: "today")

    def ran(status, code="today", device="1 x H200"):
        return dict(status=status, code=code, commit="abc1234", machine={"device": device}, result="/some/path")

    gpu_verdicts.add({"engine": ran("passed", "earlier"), "node": ran("failed"), "runs": ran("passed")})
    gpu_verdicts.add({"node": ran("passed"), "runs": ran("out of time"), "doctor": {"status": "not run"}})
    with pytest.raises(ValueError, match="ran on CPU"):
        gpu_verdicts.add({"runs": ran("passed", device="CPU, 2 cores")})
    *table, never_run = gpu_verdicts.section()
    verdicts = {row.split("`")[1]: row.split(" | ")[2] for row in table if row.startswith("| `")}
    assert verdicts == {"engine": "Passed, outdated", "node": "**Passed on retry**", "runs": "**Out of time**"}
    assert "`doctor`" in never_run and "`node`" not in never_run
    assert "/some/path" not in gpu_verdicts.VERDICTS.read_text()


def test_every_step_of_gpu_tests_says_what_it_covers():
    tests = {step.name for step in run_gpu.STEPS if "-m pytest" in step.command}
    assert tests <= gpu_verdicts.COVERS.keys() <= {step.name for step in run_gpu.STEPS}
