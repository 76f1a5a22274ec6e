"""Fault injection, the selection of chaos trials, and their pass criteria."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from dist_utils import wait_for

from megatron_rollout.runtime.fault_injection import InjectedFault, arm_fault, fault_point
from tests.chaos.slime import Slime, distance, framework_trials
from tests.chaos.trials import (
    Setup,
    TrainerRun,
    Trial,
    all_trials,
    covering,
    judge,
    pairs_of,
    quick_trials,
    relative_distance,
    sessions,
)
from trainer_hooks.cells import faults
from trainer_hooks.cells.faults import Fault, FaultPlan, parse_fault, sketch
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.events.log import Event, EventLog, read_events
from trainer_hooks.trainer.options import parse_args, validate
from trainer_hooks.trainer.runtime import Runtime


class Actor:
    def __init__(self) -> None:
        self.armed: list[tuple[str, str]] = []

    @property
    def arm_fault(self) -> Any:
        actor = self

        class Call:
            def remote(self, moment: str, how: str) -> None:
                actor.armed.append((moment, how))

        return Call()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("SIGKILL", "must be MOMENT:HOW:SIDE:CELL@ROLLOUT"),
        ("lunch:SIGKILL:trainer:0@1", "the injection points of a trainer cell are"),
        ("before_vote:SIGKILL:rollout:0@1", "the injection points of a server are"),
        ("before_vote:gently:trainer:0@1", "HOW must be one of"),
        ("idle:exception:trainer:0@1", "at idle"),
    ],
)
def test_invalid_faults_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_fault(text)
    args = parse_args(["--inject-fault", text])
    with pytest.raises(ValueError) as refused:
        validate(args)
    assert message in str(refused.value) and "--enable-fault-injection" in str(refused.value)


@pytest.fixture(autouse=True)
def no_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the waits for Ray calls, because the fake actors answer immediately."""
    monkeypatch.setattr(faults, "ray", SimpleNamespace(wait=lambda calls, timeout: None))


def begin(plan: FaultPlan, rollout_id: int) -> None:
    plan.rollout = rollout_id
    plan.point("idle")
    plan.arm()


def test_a_fault_is_armed_in_its_rollout_and_observed_in_the_event_log(tmp_path: Path) -> None:
    actor = Actor()
    listed = ["before_vote:SIGKILL:trainer:1@2", "idle:SIGSTOP:trainer:0@3", "forward:exception:trainer:0@3"]
    with EventLog(tmp_path / "log.jsonl") as log:
        plan = FaultPlan([parse_fault(f) for f in listed], lambda side, cell: [actor], log)
        begin(plan, 1)
        plan.point("idle")
        assert actor.armed == []
        begin(plan, 2)
        assert actor.armed == [("before_vote", "SIGKILL")]
        log.append("cell_dead", side="trainer", cell=0, incarnation=1, cause="exit")
        log.append("cell_dead", side="trainer", cell=1, incarnation=1, cause="exit")
        begin(plan, 3)
        assert actor.armed[1:] == [("now", "SIGSTOP"), ("forward", "exception")]
        step = dict(role="actor", rollout_id=3, step_index=0, quorum_id=1, attempt=0)
        log.append("decision", **step, decision="discard", votes=[[0, "InjectedFault: injected at 'forward'"]])
    seen = [e["fault"] for e in read_events(tmp_path / "log.jsonl") if e.kind == "fault_observed"]
    assert seen == [listed[0], listed[2]]


@pytest.mark.parametrize(
    ("planned", "waiting_rollouts"),
    [
        ("", []),
        ("before_vote:SIGKILL:trainer:1@1", [1, 5]),
        ("before_vote:SIGKILL:trainer:1@1 idle:SIGKILL:trainer:0@3", [1, 3, 5]),
        ("before_vote:SIGKILL:trainer:1@2 heal_destination:SIGKILL:trainer:1@2", [2, 3, 4, 5]),
    ],
)
def test_the_built_in_trainer_waits_for_replacements_only_for_a_due_fault_or_its_last_rollout(
    tmp_path: Path, planned: str, waiting_rollouts: list[int]
) -> None:
    waited = []
    runtime = SimpleNamespace(args=SimpleNamespace(num_rollout=6), groups={})
    runtime.group = SimpleNamespace(timeouts=SimpleNamespace(start_s=60.0))
    runtime.fleet = SimpleNamespace(coming=list, those=lambda state: [])
    runtime.maintain = lambda: waited.append(runtime.rollout_id)
    with EventLog(tmp_path / "log.jsonl") as log:
        runtime.faults = FaultPlan([parse_fault(text) for text in planned.split()], lambda *_: [Actor()], log)
        for rollout in range(6):
            runtime.rollout_id = rollout
            Runtime._await_replacements(runtime)
            begin(runtime.faults, rollout)
            for cell in (0, 1):
                log.append("cell_dead", side="trainer", cell=cell, incarnation=1, cause="exit")
    assert waited == waiting_rollouts


def test_no_fault_is_injected_into_a_cell_that_is_down(tmp_path: Path) -> None:
    with EventLog(tmp_path / "log.jsonl") as log:
        plan = FaultPlan([Fault("forward", "SIGKILL", "trainer", 0, 0)], lambda side, cell: [], log)
        begin(plan, 0)
    assert read_events(tmp_path / "log.jsonl") == []


def test_a_heal_source_fault_hits_the_actual_source(tmp_path: Path) -> None:
    actors = {cell: Actor() for cell in range(3)}
    listed = ["heal_source:SIGKILL:trainer:0@1", "heal_destination:exception:trainer:0@1"]
    with EventLog(tmp_path / "log.jsonl") as log:
        plan = FaultPlan([parse_fault(f) for f in listed], lambda side, cell: [actors[cell]], log)
        begin(plan, 1)
        assert not any(a.armed for a in actors.values())
        plan.rollout = 3
        plan.healing("trainer", Cell(1), Cell(2))
        assert not any(a.armed for a in actors.values()), "another cell's heal"
        plan.healing("trainer", Cell(0), Cell(2))
        assert [actors[c].armed for c in range(3)] == [
            [("heal_destination", "exception")],
            [],
            [("heal_source", "SIGKILL")],
        ]
        assert plan.unnoticed == set(listed)
        log.append("cell_dead", side="trainer", cell=2, incarnation=1, role="actor", cause="exit")
        assert plan.unnoticed == {listed[1]}
        log.append("heal_failed", cell=0, incarnation=2, source=1, cause="cell 0: InjectedFault: injected")
        assert plan.unnoticed == set()


def test_fault_points_do_nothing_unless_armed_and_then_break_once() -> None:
    fault_point("forward")
    arm_fault("forward", "exception")
    fault_point("backward")
    with pytest.raises(InjectedFault, match="forward"):
        fault_point("forward")
    fault_point("forward")
    with pytest.raises(ValueError, match="SIGKILL, SIGSTOP, exception"):
        arm_fault("forward", "kindly")


# -- trials ----------------------------------------------------------------------------------------------------------


def test_the_covering_subset_is_small_repeatable_and_holds_every_pair_of_conditions() -> None:
    everything = all_trials()
    assert len({t.name for t in everything}) == len(everything)
    chosen = covering(everything, seed=1)
    assert len(chosen) <= 40 and chosen == covering(everything, seed=1)
    assert set().union(*map(pairs_of, chosen)) == set().union(*map(pairs_of, everything))
    for _, group in sessions([*everything, *quick_trials()]):
        assert len(group) <= 8 and len({t.setup for t in group}) == 1
        for rollout, trial in enumerate(group):
            for fault in trial.faults(rollout):
                assert parse_fault(str(fault)) == fault
    assert len(quick_trials()) == 8 and len(sessions(quick_trials())) == 1


def test_slime_runs_only_the_trials_that_apply() -> None:
    trials = framework_trials(all_trials())
    moments = {b.moment for trial in all_trials() if trial.setup.kind == "plain" for b in trial.breaks}
    assert {b.moment for trial in trials for b in trial.breaks} == moments
    assert {trial.setup.kind for trial in trials} == {"slime"}
    # Failures in slime's own save and in its servers are raised to slime.
    assert not any(
        b.how == "exception" and (b.side, b.moment) == ("rollout", "generate") for t in trials for b in t.breaks
    )
    quick = framework_trials(quick_trials(), policy="continue")
    assert len(quick) == 8 and len(sessions(quick)) == 1


def test_a_missing_slime_checkout_and_interpreter_are_reported_together(tmp_path: Path) -> None:
    with pytest.raises(SystemExit) as refused:
        Slime.find(str(tmp_path), str(tmp_path / "python"))
    assert "--host-root or $SLIME_ROOT" in str(refused.value) and "--host-python or $SLIME_PYTHON" in str(refused.value)


LEAKS = """
import mmap, os, time
open(f"/dev/shm/torch_{os.getpid()}_1_0", "wb").close()
file = open(f"/dev/shm/mapped-{os.getpid()}", "w+b")
file.truncate(1)
memory = mmap.mmap(file.fileno(), 1)
time.sleep(600)
"""


def test_only_the_runs_own_shared_memory_counts_as_leaked(tmp_path: Path) -> None:
    with TrainerRun(tmp_path, [], [sys.executable, "-c", LEAKS]) as run:
        pid = run.process.pid
        own, foreign = [f"mapped-{pid}", f"torch_{pid}_1_0"], f"torch_{pid}0_1_0"
        try:
            Path("/dev/shm", foreign).touch()
            wait_for(lambda: run.shared_memory.issuperset(own))
            run.process.kill()
            run.process.wait()
            assert run.left_behind() == [f"shared memory {name}" for name in own]
        finally:
            for name in (*own, foreign):
                Path("/dev/shm", name).unlink(missing_ok=True)
        assert run.left_behind() == []


def test_a_count_sketch_preserves_distances() -> None:
    vector = torch.randn(20_000, generator=torch.Generator().manual_seed(1))
    near = vector * (1 + 1e-3)
    assert relative_distance(sketch([near]), sketch([vector])) == pytest.approx(1e-3, rel=1e-3)
    other = vector + 1e-4 * torch.randn(20_000, generator=torch.Generator().manual_seed(2))
    assert relative_distance(sketch([other[:7], other[7:]]), sketch([vector[:7], vector[7:]])) == pytest.approx(
        1e-4, rel=0.5
    )


KILLED = Trial(Setup(2), (Fault("before_vote", "SIGKILL", "trainer", 0),))


def log_of(path: Path, *, leave_out: str = "", weights: str = "same", gradient: float = 1.0) -> list[Event]:
    """Write the log of a run in which the fault of rollout 0 had the expected effect."""
    (fault,) = KILLED.faults(0)
    step = dict(role="actor", rollout_id=0, step_index=0, quorum_id=1, attempt=0)
    with EventLog(path) as log:
        for kind, fields in [
            ("fault_injected", dict(fault=str(fault), side="trainer", cell=0, how="SIGKILL", kills=True)),
            ("fault_observed", dict(fault=str(fault), seconds=0.5)),
            ("committed", dict(**step, samples=[1], gradient=[gradient, 2.0])),
            ("weights", dict(side="trainer", cell=0, model="actor", version=2, checksum=weights)),
        ]:
            if kind != leave_out:
                log.append(kind, **fields)
    return read_events(path)


@pytest.mark.parametrize(
    ("policy", "happened", "why"),
    [
        ("wait", {}, ""),
        ("wait", {"leave_out": "fault_injected"}, "was not injected"),
        ("wait", {"leave_out": "fault_observed"}, "was not observed"),
        ("wait", {"leave_out": "committed"}, "was not committed"),
        ("wait", {"weights": "other"}, "without failure same"),
        ("wait", {"leave_out": "weights"}, "are None"),
        ("continue", {"weights": "other", "gradient": 1.0 + 1e-6}, ""),
        ("continue", {"gradient": 1.1}, "the gradient differs"),
    ],
)
def test_trial_passes_only_with_all_expected_events(
    tmp_path: Path, policy: str, happened: dict[str, Any], why: str
) -> None:
    reference = log_of(tmp_path / "reference.jsonl")
    events = log_of(tmp_path / "log.jsonl", **happened)
    verdict = judge(Trial(Setup(2, policy), KILLED.breaks), 0, events, reference)
    assert verdict.held == (why == "") and why in verdict.why


@pytest.mark.parametrize("name", "abc")
def test_weight_comparison_rejects_nan(name):
    finite = dict.fromkeys("abc", torch.zeros(2))
    assert distance(finite, finite | {name: torch.tensor([0.0, 0.5])}) == 0.5
    with pytest.raises(ValueError, match=f"not finite: {name}"):
        distance(finite, finite | {name: torch.tensor([0.0, torch.nan])})


@pytest.mark.e2e
def test_slimes_workers_stay_in_its_environment_under_uv(tmp_path):
    variables = os.environ | {"RAY_ENABLE_UV_RUN_RUNTIME_ENV": "1"} | Slime(tmp_path, sys.executable)._variables()
    code = "from ray._private import ray_constants; print(ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV)"
    assert subprocess.check_output([sys.executable, "-c", code], env=variables, text=True, timeout=60) == "False\n"
