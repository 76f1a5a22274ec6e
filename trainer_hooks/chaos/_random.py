"""Random chaos trials in slime: each is one run with the layout and the two faults that its seed draws."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from megatron_rollout.process import end_with_parent
from megatron_rollout.ray_utils import process_stat
from trainer_hooks.audit import audit
from trainer_hooks.chaos._schedules import CELLS, SETTLED_ROLLOUT, Schedule, draw
from trainer_hooks.chaos.slime import DISTANCE, Slime, SlimeChaos, distance, weights
from trainer_hooks.chaos.testbed import _forks
from trainer_hooks.chaos.trials import SessionFailed, Setup, TrainerRun, Trial, Verdict
from trainer_hooks.log import Event, read_events

#: What the fork servers import, in slime's environment and in that of the rollout servers.
_SLIME_MODULES = [
    "trainer_hooks.chaos.testbed.job",
    "slime.backends.megatron_utils.actor",
    "slime.ray.rollout",
    "slime.rollout.sglang_rollout",
    "slime.utils.arguments",
    "trainer_hooks.chaos.testbed.layers",
]
_SERVER_MODULES = ["trainer_hooks.chaos.testbed._server_imports"]


@dataclass(frozen=True)
class RandomTrial(Trial):
    """A trial whose faults are those of `draw(seed)`."""

    seed: int

    @property
    def name(self) -> str:
        return f"seed {self.seed}: {draw(self.seed)}"


def random_trials(count: int, first_seed: int) -> list[Trial]:
    """Return the trials of `count` consecutive seeds."""
    return [RandomTrial(Setup(CELLS, "continue", "slime"), (), seed) for seed in range(first_seed, first_seed + count)]


def problem_of(schedule: Schedule, events: Sequence[Event]) -> str:
    """Return the first rule that the event log of a finished trial breaks, or ""."""

    def of(kind: str) -> list[Event]:
        return [event for event in events if event.kind == kind]

    if problems := audit(events).problems:
        return f"audit: {problems[0]} ({len(problems)} in all)"
    if of("gpus_excluded"):
        return "sound GPUs were excluded"
    restarted = len(of("run_started")) > 1
    if restarted and not schedule.may_restart:
        return "the run restarted from a checkpoint although a cell held its state"
    dead = {event["cell"] for event in of("cell_dead") if event["side"] == "trainer"}
    if not restarted and dead != schedule.dying_cells:
        return f"the trainer cells {sorted(dead)} died instead of {sorted(schedule.dying_cells)}"
    dead_servers = [event for event in of("cell_dead") if event["side"] == "rollout"]
    if not restarted and not dead_servers and any("server" in fault.kind for fault in schedule.faults):
        return "no server's death was noticed"
    if {event["rollout_id"] for event in of("weight_versions") if event["trained"]} != set(range(schedule.rollouts)):
        return "the weight versions of a rollout were not checked"
    version = of("refit")[-1]["version"]
    servers = {event["rollout_cell"] for event in of("refit") if event["ok"] and event["version"] == version}
    if (size := (len(of("attempt")[-1]["cells"]), len(servers))) != (CELLS, schedule.servers):
        return f"the run ended with {size[0]} trainer cells and {size[1]} servers"
    return ""


class _ForkedRun(TrainerRun):
    """A run whose processes are in the sessions of the fork servers."""

    def __init__(self, servers: Sequence[int], output: Path, options: Sequence[str], program: Sequence[str]) -> None:
        self._servers = servers
        super().__init__(output, options, program)

    @property
    def pids(self) -> list[int]:
        return super().pids + [pid for pid in _in_sessions(self._servers) if pid not in self._servers]


def _in_sessions(sessions: Sequence[int]) -> list[int]:
    everybody = (int(name) for name in os.listdir("/proc") if name.isdigit())
    return [pid for pid in everybody if (stat := process_stat(pid)) and stat[2] in sessions]


@dataclass(frozen=True)
class ForkingSlime(Slime):
    """Starts runs from fork servers. `variables` make a process use them, and `rollout_python` sets these."""

    variables: dict[str, str] = field(repr=False)
    rollout_python: Path = field(repr=False)
    servers: Sequence[int] = field(repr=False)

    def start(self, job: Path, output: Path, options: Sequence[str], runner: str = "train_host") -> TrainerRun:
        program = ["env", *(f"{name}={value}" for name, value in self.variables.items()), *self._program(job, runner)]
        return _ForkedRun(self.servers, output, options, program)


@contextlib.contextmanager
def forking(slime: Slime) -> Iterator[ForkingSlime]:
    """Run a fork server for slime's environment and one for this one. Raises SystemExit if one does not start."""
    # The path must be short, because it holds Unix sockets.
    with tempfile.TemporaryDirectory(prefix="forks", dir="/tmp") as directory, contextlib.ExitStack() as stack:
        variables = slime._variables()
        variables |= {_forks.VARIABLE: directory, "TESTBED_GPUS_BY_NODE": "1", "RAY_ENABLE_AUTO_CONNECT": "0"}
        wrapper = Path(directory, "python")  # The launcher removes PYTHONPATH for --rollout-python.
        command = shlex.join(["env", f"PYTHONPATH={variables['PYTHONPATH']}", sys.executable])
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        log = stack.enter_context(open(Path(directory, "log"), "w+"))
        # Ray reads these only once. A worker without a job takes that of its first task, and it ends with its proxy.
        read_on_import = {"RAY_JOB_ID": "ffffffff", "RAY_RAYLET_PID": str(os.getpid())}
        servers = []
        for python, modules in ((slime.python, _SLIME_MODULES), (sys.executable, _SERVER_MODULES)):
            server = subprocess.Popen(
                [python, "-m", _forks.__name__, *modules],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=os.environ | variables | read_on_import,
                start_new_session=True,
                preexec_fn=partial(end_with_parent, signal.SIGKILL),
            )
            stack.enter_context(server)
            stack.callback(server.kill)
            servers.append(server)
        for server in servers:
            if b"ready\n" not in (server.stdout or ()):
                raise SystemExit(f"error: a fork server did not start:\n{Path(log.name).read_text()[-2000:]}")
        yield ForkingSlime(slime.root, slime.python, variables, wrapper, [server.pid for server in servers])


class RandomChaos(SlimeChaos):
    """Runs random trials. All layouts are compared with one fault-free baseline on one rank."""

    slime: ForkingSlime

    def __init__(
        self, slime: ForkingSlime, directory: Path, seed: int, extra: Sequence[str], deadline_s: float
    ) -> None:
        super().__init__(slime, directory, seed, extra, deadline_s, longest=SETTLED_ROLLOUT + 1)

    def session(self, setup: Setup, trials: Sequence[Trial]) -> list[Verdict]:
        try:
            baseline = self.baseline()
        except SessionFailed as error:  # This is no attempt at any seed.
            raise SystemExit(f"error: the fault-free baseline failed: {error}") from error
        return [Verdict(one, self._problem(one.seed, baseline), None) for one in trials if isinstance(one, RandomTrial)]

    def _problem(self, seed: int, baseline: Path) -> str:
        schedule = draw(seed)
        output = self._next_output()
        options = ["--schedule", str(seed), "--rollout-python", str(self.slime.rollout_python)]
        options += ["--save", str(output / "checkpoints"), "--save-interval", "1"]
        options += ["--save-hf", str(output / "weights-{rollout_id}"), *self.extra]
        try:
            with self.slime.start(self.directory / "job", output, options, "_random_trial") as run:
                run.finish(self.deadline_s)
            last = f"weights-{schedule.rollouts - 1}"
            if (gap := distance(weights(output / last), weights(baseline / last))) > DISTANCE:
                return f"a weight differs from the baseline by {gap:.1e}"
        except (SessionFailed, ValueError) as error:
            return f"the run failed: {error}"
        return problem_of(schedule, read_events(output / "events.jsonl"))
