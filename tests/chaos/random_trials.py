"""Random chaos trials in slime: each is one run with the layout and the two faults that its seed draws."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos.schedules import CELLS, SETTLED_ROLLOUT, Schedule, draw
from tests.chaos.slime import DISTANCE, Slime, SlimeChaos, distance, weights
from tests.chaos.testbed.fork_servers import ForkServers, fork_servers
from tests.chaos.trials import SessionFailed, Setup, TrainerRun, Trial, Verdict
from trainer_hooks.audit import audit
from trainer_hooks.events.log import Event, read_events

#: What the fork servers import, in slime's environment and in that of the rollout servers.
_SLIME_MODULES = [
    "tests.chaos.testbed.job",
    "slime.backends.megatron_utils.actor",
    "slime.ray.rollout",
    "slime.rollout.sglang_rollout",
    "slime.utils.arguments",
    "tests.chaos.testbed.layers",
]
_SERVER_MODULES = ["tests.chaos.testbed.server_imports"]


@dataclass(frozen=True)
class RandomTrial(Trial):
    """A chaos trial whose layout and faults are drawn at random from `seed`, by `schedules.draw`."""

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
        return "healthy GPUs were excluded"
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


@dataclass(frozen=True)
class ForkingSlime(Slime):
    """A `Slime` whose runs start from fork servers.

    A process uses the fork servers if it has the environment `variables`. `rollout_python` is the interpreter wrapper
    for the rollout servers.
    """

    variables: dict[str, str] = field(repr=False)
    rollout_python: Path = field(repr=False)
    servers: ForkServers = field(repr=False)

    def start(self, job: Path, output: Path, options: Sequence[str], runner: str = "train_host") -> TrainerRun:
        return TrainerRun(output, options, self._program(job, runner), self.variables, forks=self.servers.forks)


@contextlib.contextmanager
def forking(slime: Slime) -> Iterator[ForkingSlime]:
    """Start one fork server for slime's Python environment and one for ours. Raises SystemExit if either fails to start."""
    variables = slime._variables() | {"TESTBED_GPUS_BY_NODE": "1", "RAY_ENABLE_AUTO_CONNECT": "0"}
    imports = {slime.python: _SLIME_MODULES, sys.executable: _SERVER_MODULES}
    with contextlib.ExitStack() as stack:
        try:
            servers = stack.enter_context(fork_servers(imports, variables))
        except RuntimeError as error:
            raise SystemExit(f"error: {error}") from error
        wrapper = slime.write_rollout_python(servers.directory)
        yield ForkingSlime(slime.root, slime.python, variables | servers.variables, wrapper, servers)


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
        except SessionFailed as error:  # No seed has been attempted, so no result is recorded.
            raise SystemExit(f"error: the fault-free baseline failed: {error}") from error
        return [
            Verdict(trial, self._problem(trial.seed, baseline), None)
            for trial in trials
            if isinstance(trial, RandomTrial)
        ]

    def _problem(self, seed: int, baseline: Path) -> str:
        schedule = draw(seed)
        options = ["--schedule", str(seed), "--rollout-python", str(self.slime.rollout_python)]
        try:
            output = self._run(options, "random_trial")
            last = f"weights-{schedule.rollouts - 1}"
            if (gap := distance(weights(output / last), weights(baseline / last))) > DISTANCE:
                return f"a weight differs from the baseline by {gap:.1e}"
        except (SessionFailed, ValueError) as error:
            return f"the run failed: {error}"
        return problem_of(schedule, read_events(output / "events.jsonl"))
