"""Test that the built-in trainer recovers when its processes are killed or stopped.

The event log must show that every fault was injected and detected, and the audit must pass. With the `wait` policy, the
weights must equal the fault-free baseline bitwise. `python -m tests.chaos` runs many more trials.
"""

from __future__ import annotations

import json
import mmap
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import httpx
import pytest
from dist_utils import wait_for
from ray_nodes import ray_nodes

from megatron_rollout.runtime.ray_utils import _family, kill_actors
from tests.chaos.trials import RUN, Chaos, Setup, TrainerRun, Trial, quick_trials
from trainer_hooks.audit import audit
from trainer_hooks.cells.faults import Fault
from trainer_hooks.events.log import Event, read_events

# Heartbeats only need to detect hangs, so allow for missed ones on a busy machine.
PATIENT = ["--heartbeat-misses", "60"]
SESSION_S = 600.0

pytestmark = pytest.mark.timeout(2 * SESSION_S + 100)


def run(directory: Path, setup: Setup, breaks: list[tuple[Fault, ...]]) -> list[Event]:
    """Run one session, assert that every trial passed, and return its events."""
    chaos = Chaos(directory, seed=1, extra=PATIENT, deadline_s=SESSION_S, longest=len(breaks))
    verdicts = chaos.session(setup, [Trial(setup, each) for each in breaks])
    assert not [f"{v.trial.name}: {v.why}" for v in verdicts if not v.held]
    newest = max(directory.glob("run-*"), key=lambda p: int(p.name.split("-")[1]))
    return read_events(newest / "events.jsonl")


@pytest.mark.e2e
def test_a_death_before_the_first_step_gives_the_baseline_weights(tmp_path: Path) -> None:
    """Afterwards, the only rollout cell also dies during generation."""
    first, second = Fault("before_vote", "SIGKILL", "trainer", 0), Fault("generate", "SIGKILL", "rollout", 0)
    events = run(tmp_path, Setup(2), [(first,), (second,)])
    heals = [(e["cell"], e["incarnation"], e["source"]) for e in events if e.kind == "heal" and e["source"] is not None]
    assert heals == [(0, 2, 1)], "the replacement of cell 0 took its state from cell 1, and nobody else was healed"
    detection = next(e["seconds"] for e in events if e.kind == "fault_observed")
    assert detection < 60.0, "a dead process is not found by a collective's deadline"


@pytest.mark.slow
def test_a_pair_dies_while_it_generates_and_the_run_continues(tmp_path: Path) -> None:
    events = run(tmp_path, Setup(2, "continue", "pairs"), [(Fault("generate", "SIGKILL", "rollout", 0),)])
    died = [(e["side"], e["cell"]) for e in events if e.kind == "cell_dead"]
    assert sorted(died) == [("rollout", 0), ("trainer", 0)], "a pair is one failure unit"
    for kind, field in (("quorum", "quorum_id"), ("refit", "version")):
        values = [e[field] for e in events if e.kind == kind]
        assert values == sorted(values)


@pytest.mark.slow
def test_the_eight_quick_trials(tmp_path: Path) -> None:
    run(tmp_path, Setup(2), [trial.breaks for trial in quick_trials()])


@pytest.mark.slow
def test_losing_all_cells_restores_the_newest_checkpoint(tmp_path: Path) -> None:
    """The cells die between the commit decision and the optimizer step, so that step is redone."""
    chaos = Chaos(tmp_path, seed=1, extra=PATIENT, deadline_s=SESSION_S)
    faults = [f"before_step:SIGKILL:trainer:{cell}@2" for cell in (0, 1)]
    events = chaos.run(Setup(2, "continue"), 4, faults)
    assert audit(events).problems == []
    (restored,) = [e for e in events if e.kind == "restored"]
    assert restored["checkpoint"] in ("rollout-0000000", "rollout-0000001")
    assert restored["lost_rollouts"] == [], "what was generated is not generated again"


@pytest.mark.slow
def test_the_same_command_resumes_after_the_driver_dies(tmp_path: Path) -> None:
    output = tmp_path / "run"
    options = [*RUN.split(), *Setup(2).options, *PATIENT, "--num-rollout", "8"]
    # A rollout separates the checkpoint from the failure, however fast the save is.
    options += ["--save-interval", "4"]
    log = output / "events.jsonl"

    def happened(kind: str, **fields: Any) -> bool:
        events = read_events(log) if log.exists() else []
        return any(e.kind == kind and all(e[name] == value for name, value in fields.items()) for e in events)

    with TrainerRun(output, options) as first:
        wait_for(lambda: first.process.poll() is not None or happened("checkpoint"), SESSION_S)
        wait_for(lambda: first.process.poll() is not None or happened("accepted", rollout_id=5), SESSION_S)
        first.process.kill()
        first.process.wait()
        wait_for(lambda: not first.left_behind())
    before = read_events(log)
    with TrainerRun(output, options) as second:
        second.finish(SESSION_S)
    events = read_events(log)
    assert audit(events).problems == []
    (restored,) = [e for e in events if e.kind == "restored"]
    assert restored["lost_rollouts"] == []
    weights, again = _weights(before), _weights(events[len(before) :])
    common = list(zip(weights[weights.index(again[0]) :], again, strict=False))
    assert len(common) > 1 and all(a == b for a, b in common), "the steps that were done again are the same steps"


def _weights(events: list[Event]) -> list[str]:
    """Return the checksum of each weight version, in order."""
    return list({e["version"]: e["checksum"] for e in events if e.kind == "weights"}.values())


@pytest.mark.slow
def test_cells_of_a_lost_node_restart_on_a_spare_node(tmp_path: Path) -> None:
    """Each node has room for one pair; the third is spare."""
    with ray_nodes([{"num_cpus": 0}, {"num_cpus": 1}, {"num_cpus": 1}, {"num_cpus": 1}]) as cluster:
        options = [*RUN.split(), *Setup(2, "continue", "pairs").options, *PATIENT, "--num-rollout", "12"]
        options += ["--ray-address", cluster.address, "--control-port", "0"]
        with TrainerRun(tmp_path / "run", options) as run_:
            log = tmp_path / "run" / "events.jsonl"
            wait_for(lambda: log.exists() and any(e.kind == "committed" for e in read_events(log)), SESSION_S)
            url = json.loads((tmp_path / "run" / "control.json").read_text())["url"]
            (pid,) = httpx.get(f"{url}/status", timeout=120).json()["trainer"][1]["pids"]
            lost = next(n for n in cluster.worker_nodes if _raylet(n) == _parent(pid))
            cluster.remove_node(lost, allow_graceful=False)
            run_.finish(SESSION_S)
    events = read_events(log)
    assert audit(events).problems == []
    died = {(e["side"], e["cell"]) for e in events if e.kind == "cell_dead"}
    assert died == {("trainer", 1), ("rollout", 1)}
    assert any(e.kind == "heal" and (e["cell"], e["source"]) == (1, 0) for e in events), "it came back elsewhere"
    last = [e["rollout_cell"] for e in events if e.kind == "refit" and e["ok"]][-2:]
    assert sorted(last) == [0, 1], "and generates"


def _raylet(node: Any) -> int:
    return int(node.all_processes["raylet"][0].process.pid)


def _parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[1])


def test_killing_a_dead_actor_also_kills_its_children() -> None:
    """After a process group's leader is killed, its orphaned child is found and killed too."""
    child = "import subprocess, sys; subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'])"
    code = f"import os, time; os.setpgid(0, 0); {child}; print('up', flush=True); time.sleep(600)"
    worker = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    try:
        assert worker.stdout is not None and worker.stdout.readline() == b"up\n"
        worker.kill()
        worker.wait(30)
        orphans = _family(worker.pid)
        assert len(orphans) == 1
        kill_actors([], [worker.pid], 30.0)
        assert _family(worker.pid) == []
    finally:
        for pid in _family(worker.pid):
            os.kill(pid, signal.SIGKILL)
        if worker.poll() is None:
            worker.kill()
        worker.wait(30)


def test_a_process_counts_as_exited_only_after_its_last_thread() -> None:
    """While a process ends it has no command line, and its first thread may have ended before the others."""
    threads = "import ctypes, threading, time; threading.Thread(target=time.sleep, args=(600,)).start()"
    ending = subprocess.Popen([sys.executable, "-c", f"{threads}; ctypes.CDLL(None).pthread_exit(None)"])
    try:
        wait_for(lambda: Path(f"/proc/{ending.pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z")
        kill_actors([], [ending.pid], 30.0)
        assert ending.wait(120) == -signal.SIGKILL
    finally:
        ending.kill()
        ending.wait(30)


def test_the_shared_memory_of_a_killed_rank_is_removed_unless_it_is_mapped() -> None:
    with subprocess.Popen(["true"]) as rank:
        files = [Path(f"/dev/shm/torch_{pid}_test") for pid in (rank.pid, f"{rank.pid}_mapped", os.getpid())]
    try:
        for file in files:
            file.write_bytes(b"1")
        with files[1].open("r+b") as opened:
            mapped = mmap.mmap(opened.fileno(), 1)
        with mapped:
            kill_actors([], [rank.pid], 5.0)
        assert [file.exists() for file in files] == [False, True, True]
    finally:
        for file in files:
            file.unlink(missing_ok=True)


def test_a_reused_pid_is_not_killed() -> None:
    stranger = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], process_group=0)
    try:
        kill_actors([], [stranger.pid], 5.0)
        time.sleep(0.2)
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait(30)
