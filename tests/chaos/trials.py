"""Chaos trials: which faults to inject, how to run them, and how to check the result.

A trial is one combination of injection point, fault type, cell, cell count and policy. A session is one real
training run with one trial per rollout. With the policy `wait`, every weight version must equal the fault-free
baseline's bitwise. With `continue`, the first step's gradient must match up to rounding.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from types import MappingProxyType
from typing import Any

from megatron_rollout.runtime.fault_injection import HOWS
from megatron_rollout.runtime.process import end_with_parent
from megatron_rollout.runtime.ray_utils import process_stat, send_signal
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.proc_files import proc_file
from trainer_hooks.audit import audit
from trainer_hooks.cells.faults import DRIVER_MOMENTS, STEP_MOMENTS, Fault
from trainer_hooks.cells.supervision.restarts import RestartPolicy
from trainer_hooks.events.log import Event, read_events

#: The maximum number of trials per run.
SESSION = 8

#: The tolerated relative error of a gradient that fewer cells recomputed.
GRADIENT_DISTANCE = 1e-5

#: The trainer options of each kind of run.
KINDS = {
    "plain": "--num-rollout-cells 1",
    "pairs": "--colocate",
    "two ranks": "--num-rollout-cells 1 --trainer-cell-size 2 --use-distributed-optimizer",
    "ppo": "--num-rollout-cells 1 --advantage-estimator ppo",
    "slime": "--check-weights",  # This kind runs slime's own trainer.
    "servers": "--servers",  # This kind runs slime with external rollout servers.
    "colocated": "--colocate",  # This kind and the next are for the cluster trials in slime.
    "separate": "--check-weights",
}


@dataclass(frozen=True, order=True)
class Setup:
    """The number of trainer cells, the failure policy and the kind of run of a session."""

    cells: int
    policy: str = "wait"
    kind: str = "plain"

    @property
    def options(self) -> list[str]:
        return ["--num-trainer-cells", str(self.cells), "--on-cell-failure", self.policy, *KINDS[self.kind].split()]

    def __str__(self) -> str:
        return f"{self.cells} cells, {self.policy}" + ("" if self.kind == "plain" else f", {self.kind}")


@dataclass(frozen=True, order=True)
class Trial:
    """One chaos test case: a setup, and the faults (`breaks`) to inject in one rollout. The session chooses the rollout."""

    setup: Setup
    breaks: tuple[Fault, ...]

    @property
    def name(self) -> str:
        kind = "" if self.setup.kind == "plain" else "/" + self.setup.kind.replace(" ", "-")
        breaks = "+".join(str(fault).split("@")[0] for fault in self.breaks)
        return f"{breaks}/{self.setup.cells}/{self.setup.policy}{kind}"

    def faults(self, rollout: int) -> list[Fault]:
        return [replace(fault, rollout=rollout) for fault in self.breaks]


def quick_trials() -> list[Trial]:
    """Return eight trials that cover failure detection, voting, heals, checkpoints and both ends of a weight update."""
    return [
        Trial(Setup(2), breaks)
        for breaks in (
            (Fault("before_vote", "SIGKILL", "trainer", 0),),  # This fires before the run's first step.
            (Fault("before_step", "SIGKILL", "trainer", 1),),  # This fires after all cells voted to commit.
            (Fault("generate", "SIGKILL", "rollout", 0),),
            (Fault("in_reduce", "SIGSTOP", "trainer", 1),),
            (Fault("before_reduce", "exception", "trainer", 0),),
            # The sender and the receiver of a weight update die at once.
            (Fault("refit", "SIGKILL", "trainer", 0), Fault("refit", "SIGKILL", "rollout", 0)),
            (Fault("checkpoint", "SIGKILL", "trainer", 0),),
            (Fault("after_step", "SIGKILL", "trainer", 0), Fault("heal_destination", "SIGKILL", "trainer", 0)),
        )
    ]


_POLICIES = ("wait", "continue")


def all_trials() -> list[Trial]:
    """Return every valid combination of injection point, fault type, cell, cell count, policy and kind of run."""
    trials: list[Trial] = []
    for setup in [Setup(n, policy) for n in (2, 3, 4) for policy in _POLICIES]:
        last = setup.cells - 1
        for how, cell in itertools.product(HOWS, (0, last)):
            moments = STEP_MOMENTS if how == "exception" else (*DRIVER_MOMENTS, *STEP_MOMENTS)
            trials += [Trial(setup, (Fault(moment, how, "trainer", cell),)) for moment in moments]
            # A heal needs a death first.
            for moment, first in itertools.product(moments, ("SIGKILL", "SIGSTOP")):
                if how == first or how == "exception":
                    killed = Fault(moment, first, "trainer", cell)
                    trials.append(Trial(setup, (killed, Fault("heal_destination", how, "trainer", cell))))
                    if setup.cells > 2 or how == "exception":  # With two cells, only the heal's source holds the state.
                        trials.append(Trial(setup, (killed, Fault("heal_source", how, "trainer", cell))))
        if setup.cells > 2:  # Two trainer cells fail in one step.
            for first, second, how in itertools.product((*DRIVER_MOMENTS, *STEP_MOMENTS), STEP_MOMENTS, HOWS[:2]):
                both = (Fault(first, how, "trainer", 0), Fault(second, "exception", "trainer", last))
                trials.append(Trial(setup, both))
        for how in HOWS:
            # The first live cell writes the checkpoint and refits the only rollout cell.
            trials += [Trial(setup, (Fault(moment, how, "trainer", 0),)) for moment in ("refit", "checkpoint")]
            for moment, (trainer_how, at) in itertools.product(
                ("generate", "refit"), itertools.product(HOWS, (0, last))
            ):
                rollout = Fault(moment, how, "rollout", 0)
                trials.append(Trial(setup, (rollout,)))
                # A trainer cell and a rollout cell fail in the same iteration.
                late = (
                    ("backward", "before_vote", "after_step") if trainer_how == "exception" else ("idle", "before_step")
                )
                trials += [Trial(setup, (rollout, Fault(m, trainer_how, "trainer", at))) for m in late]
    for policy, how, cell in itertools.product(_POLICIES, HOWS[:2], (0, 1)):
        pairs = Setup(2, policy, "pairs")
        trials += [Trial(pairs, (Fault(m, how, "rollout", cell),)) for m in ("generate", "refit_colocated")]
        trials += [Trial(pairs, (Fault(m, how, "trainer", cell),)) for m in STEP_MOMENTS]
    for how, cell, moment in itertools.product(HOWS, (0, 1), STEP_MOMENTS):
        trials.append(Trial(Setup(2, "wait", "two ranks"), (Fault(moment, how, "trainer", cell),)))
        trials += [Trial(Setup(2, "continue", "ppo"), (Fault(moment, how, s, cell),)) for s in ("trainer", "critic")]
    return list(dict.fromkeys(trials))


def covering(trials: Sequence[Trial], *, seed: int, most: int = 40) -> list[Trial]:
    """Greedily choose at most `most` trials that cover as many pairs of conditions as possible."""
    shuffled = random.Random(seed).sample(trials, len(trials))
    pairs = {trial: pairs_of(trial) for trial in shuffled}
    missing = set().union(*pairs.values())
    chosen: list[Trial] = []
    while missing and len(chosen) < most:
        chosen.append(max(shuffled, key=lambda trial: len(pairs[trial] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


def pairs_of(trial: Trial) -> set[tuple[Any, Any]]:
    """Return the pairs of conditions, such as (injection point, fault type), that a trial covers in pairwise testing."""
    setup = trial.setup
    pairs: set[tuple[Any, Any]] = {(("kind", setup.kind), ("policy", setup.policy))}
    for b in trial.breaks:
        facts = {
            "moment": (b.side == "rollout", b.moment),
            "how": b.how,
            "cell": min(b.cell, 1),
            "cells": setup.cells,
            "policy": setup.policy,
        }
        pairs |= set(itertools.combinations(facts.items(), 2))
        pairs.add((("kind", setup.kind), ("side", b.side)))
    return pairs


def sessions(trials: Iterable[Trial]) -> list[tuple[Setup, Sequence[Trial]]]:
    """Group trials with the same setup into sessions (training runs).

    A session has at most `SESSION` trials, and stays within the default restart budget.
    """
    groups: list[tuple[Setup, Sequence[Trial]]] = []
    for trial in sorted(trials, key=attrgetter("setup")):
        if groups and groups[-1][0] == trial.setup and _fit_one_session(longer := (*groups[-1][1], trial)):
            groups[-1] = trial.setup, longer
        else:
            groups.append((trial.setup, (trial,)))
    return groups


def _fit_one_session(trials: Sequence[Trial]) -> bool:
    """Return whether the trials fit into one run, by their number and by the default restart budget of each cell.

    A fault in a heal can cost the destination cell a restart. A fault in the heal's source can cost any other cell one.
    """
    faults = [fault for trial in trials for fault in trial.breaks]
    deaths = Counter((fault.side, fault.cell) for fault in faults if fault.kills or fault.moment.startswith("heal"))
    in_sources = sum(fault.moment == "heal_source" for fault in faults)
    return len(trials) <= SESSION and max(deaths.values(), default=0) + in_sources <= RestartPolicy().max_restarts


@dataclass(frozen=True)
class Verdict:
    """The result of a trial. `why` is empty if it passed, and `seconds` is the time to detect the fault."""

    trial: Trial
    why: str
    seconds: float | None

    @property
    def held(self) -> bool:
        """Whether the trial passed."""
        return not self.why


def judge(trial: Trial, rollout: int, events: Sequence[Event], reference: Sequence[Event]) -> Verdict:
    """Return the result of the trial in `rollout`, by comparing the session's events with the fault-free `reference`."""
    verdict = survived(trial, rollout, events)
    if not verdict.held:
        return verdict
    if trial.setup.policy == "wait":
        version = rollout + 2  # Version 1 is the refit before rollout 0.
        checksum, expected = weights_by_version(events).get(version), weights_by_version(reference).get(version)
        if checksum is None or checksum != expected:
            return replace(verdict, why=f"weights of version {version} are {checksum}, without failure {expected}")
    # Later steps start from different weights, because an all-reduce over fewer cells rounds differently.
    elif rollout == 0:
        distance = relative_distance(_commits(events, 0)[0]["gradient"], _commits(reference, 0)[0]["gradient"])
        if not distance <= GRADIENT_DISTANCE:
            return replace(verdict, why=f"the gradient differs by {distance:.1e} of its norm")
    return verdict


def survived(trial: Trial, rollout: int, events: Sequence[Event]) -> Verdict:
    """Check that the trial's faults were injected and detected, and that its rollout was trained."""
    happened = {(event.kind, event.get("fault")): event for event in events}
    seconds = 0.0
    for fault in map(str, trial.faults(rollout)):
        for kind, what in (("fault_injected", "injected"), ("fault_observed", "observed")):
            if (kind, fault) not in happened:
                return Verdict(trial, f"{fault} was not {what}", None)
        seconds = max(seconds, happened["fault_observed", fault]["seconds"])
    if not _commits(events, rollout):
        return Verdict(trial, f"rollout {rollout} was not committed", seconds)
    return Verdict(trial, "", seconds)


def relative_distance(a: Sequence[float], b: Sequence[float]) -> float:
    """Return |a - b| / |b| in the Euclidean norm."""
    return math.dist(a, b) / math.hypot(*b)


def _commits(events: Iterable[Event], rollout: int) -> list[Event]:
    """Return the actor's `committed` events of one rollout."""
    return [e for e in events if e.kind == "committed" and (e["role"], e["rollout_id"]) == ("actor", rollout)]


def weights_by_version(events: Iterable[Event]) -> dict[int, str]:
    """Return the actor's weight checksum by weight version. If a rollback has repeated a version, the last one counts."""
    return {e["version"]: e["checksum"] for e in events if e.kind == "weights" and e["model"] == "actor"}


# Ray's own processes have this many seconds to exit after the run.
_GONE_S = 20.0
_SHARED = "/dev/shm"


#: The problems and the measurements of a soak test.
SoakResult = tuple[list[str], dict[str, Any]]


class SessionFailed(RuntimeError):
    """A run timed out, exited with an error, or left processes or shared memory behind."""


#: The built-in trainer.
BUILT_IN = (sys.executable, "-m", "trainer_hooks.trainer")


class TrainerRun:
    """A training subprocess in its own Unix session, with `output` as its output directory. Leaving the context kills it.

    `forks` returns the pids of the run's processes in other Unix sessions, such as those of fork servers.
    """

    def __init__(
        self,
        output: Path,
        options: Sequence[str],
        program: Sequence[str] = BUILT_IN,
        environment: Mapping[str, str] = MappingProxyType({}),
        *,
        forks: Callable[[], list[int]] = list,
    ) -> None:
        output.mkdir(parents=True, exist_ok=True)
        self.output = output
        self._forks = forks
        self._not_ours = set(os.listdir(_SHARED))
        # A replacement's imports take 5 s with cached bytecode, and three times as long without it.
        variables = os.environ | {"PYTHONDONTWRITEBYTECODE": ""} | dict(environment)
        with open(output / "output.txt", "wb") as file:
            self.process = subprocess.Popen(
                [*program, "--output-dir", str(output), *options],
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # The session id identifies all processes of the run.
                preexec_fn=partial(end_with_parent, signal.SIGTERM),  # On SIGTERM, the driver stops its cells.
                env=variables,
            )
        self.shared_memory: set[str] = set()
        self._all_pids = {self.process.pid}  # This includes processes that have exited.
        threading.Thread(target=self._watch_shared_memory, daemon=True).start()

    def _watch_shared_memory(self) -> None:
        """Track the run's shared memory files, which can be attributed to a process only while it lives."""
        while process_stat(self.process.pid):
            self._note_shared_memory()
            time.sleep(1.0)

    def _note_shared_memory(self) -> None:
        self._all_pids.update(self.pids)
        if new := set(os.listdir(_SHARED)) - self._not_ours - self.shared_memory:
            for pid in list(self._all_pids):
                self.shared_memory |= _owned_by(pid, new)

    def finish(self, deadline_s: float) -> None:
        """Wait for the run to end. Raises SessionFailed."""
        try:
            status = self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise SessionFailed(f"training did not finish within {deadline_s:g} s") from None
        if status != 0:
            words = (self.output / "output.txt").read_text(errors="replace").strip().splitlines()
            last = next((line for line in reversed(words) if "error:" in line), words[-1] if words else "")
            raise SessionFailed(f"status {status}: {last}")
        if not wait_until(lambda: not self.left_behind(), _GONE_S, 0.2) and (left := self.left_behind()):
            raise SessionFailed(f"the finished run left behind {', '.join(left)}")

    @property
    def pids(self) -> list[int]:
        """Return the pids of the run's live processes."""
        everybody = (int(name) for name in os.listdir("/proc") if name.isdigit())
        return [pid for pid in everybody if (stat := process_stat(pid)) and stat[2] == self.process.pid] + self._forks()

    def left_behind(self) -> list[str]:
        """List the run's leaked processes and shared memory files. Ports are freed with their processes."""
        processes = [f"process {pid} ({proc_file(pid, 'comm').strip() or 'gone by now'})" for pid in self.pids]
        self._note_shared_memory()
        files = self.shared_memory.intersection(os.listdir(_SHARED))
        return processes + [f"shared memory {name}" for name in sorted(files)]

    def __enter__(self) -> TrainerRun:
        return self

    def __exit__(self, *error: object) -> None:
        if self.process.poll() is None:  # Let the driver stop its own cells first.
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(20.0)
        for pid in self.pids:
            send_signal(pid, signal.SIGKILL)
        self.process.wait(20.0)


# This small run of the built-in task has everything that a failure could break: two steps per rollout, a reference
# model and checkpoints. The entropy bonus makes every step change the weights, whatever the rewards. A decaying
# learning rate would differ between a session and its longer baseline.
RUN = """--rollout-backend megatron --rollout-batch-size 8 --n-samples-per-prompt 4 --global-batch-size 16
    --kl-loss-coef 0.05 --entropy-coef 0.05 --lr-warmup-iters 0 --warmup-steps 0 --rollout-max-requests 32 --save-interval 1
    --deterministic --check-weights --use-fault-tolerance --enable-fault-injection --max-cell-restarts 20
    --heartbeat-misses 40 --lr-decay-style constant"""


@dataclass
class Chaos:
    """Runs sessions of chaos trials with the built-in trainer, and checks their results.

    Attributes:
        directory: Where the runs write their output.
        extra: Additional options for every run.
        deadline_s: The timeout of one session.
        longest: The maximum number of trials in a session.
    """

    directory: Path
    seed: int
    extra: Sequence[str]
    deadline_s: float
    longest: int = SESSION
    _references: dict[Setup, list[Event]] = field(default_factory=dict)
    _count: int = 0

    def session(self, setup: Setup, trials: Sequence[Trial]) -> list[Verdict]:
        """Run one training run with one trial per rollout and a last fault-free rollout, and return each trial's result."""
        faults = [str(fault) for rollout, trial in enumerate(trials) for fault in trial.faults(rollout)]
        reference: list[Event] = []
        try:
            reference = self.reference(replace(setup, policy="wait"))
            events = self.run(setup, len(trials) + 1, faults)
            audit_problems = audit(events).problems
            problem = f"audit: {audit_problems[0]} ({len(audit_problems)} in all)" if audit_problems else ""
        except SessionFailed as error:
            events, problem = _events(self._output), f"the run failed: {error}"
        results = [self.judge(trial, rollout, events, reference) for rollout, trial in enumerate(trials)]
        if problem:
            print(f"{setup}: {problem}")
        return [Verdict(v.trial, v.why or ("see above" if problem else ""), v.seconds) for v in results]

    def judge(self, trial: Trial, rollout: int, events: Sequence[Event], reference: Sequence[Event]) -> Verdict:
        return judge(trial, rollout, events, reference)

    def reference(self, setup: Setup) -> list[Event]:
        """Return the events of the fault-free baseline."""
        if setup not in self._references:
            events = self.run(setup, self.longest + 1, [])
            weights = weights_by_version(events)
            if len(set(weights.values())) != self.longest + 2:
                raise SessionFailed(
                    f"the fault-free baseline is not a valid reference: each rollout must change its weights, "
                    f"but their checksums by version are {weights}"
                )
            self._references[setup] = events
        return self._references[setup]

    def run(self, setup: Setup, rollouts: int, faults: Sequence[str]) -> list[Event]:
        """Run the trainer once and return its events. Raises SessionFailed."""
        options = [*RUN.split(), *setup.options, "--num-rollout", str(rollouts), "--seed", str(self.seed), *self.extra]
        options += [word for fault in faults for word in ("--inject-fault", fault)]
        with TrainerRun(self._next_output(), options) as run:
            run.finish(self.deadline_s)
        return _events(self._output)

    def _next_output(self) -> Path:
        self._count += 1
        while (self.directory / f"run-{self._count}").exists():  # A run would resume what an earlier one kept there.
            self._count += 1
        self._output = self.directory / f"run-{self._count}"
        return self._output


def _events(output: Path) -> list[Event]:
    log = output / "events.jsonl"
    return read_events(log) if log.exists() else []


def _owned_by(pid: int, names: set[str]) -> set[str]:
    """Return the shared memory files in `names` that `pid` has mapped or that torch named after it."""
    mapped = proc_file(pid, "maps")
    return {name for name in names if f" {_SHARED}/{name}\n" in mapped or name.startswith(f"torch_{pid}_")}
