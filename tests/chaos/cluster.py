"""Chaos trials of whole-cluster failures in slime: slow nodes, hangs, and the loss of all cells or the driver."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tests.chaos.slime import DISTANCE, SlimeChaos, distance, weights
from tests.chaos.trials import SessionFailed, Setup, Trial, Verdict
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

#: Each entry is one training run: its scenarios of `testbed/scenarios.py`, and the rollouts that each one trains.
_RUNS = (
    {"straggler": 3, "pause": 1, "server-killed": 2},
    {"router-killed": 1, "all-servers-lost": 2},
    {"node-lost": 2, "node-joins": 2},
    {"all-cells-lost": 2, "manager-killed": 2, "driver-killed": 2},
    {"restart-shrinks": 2, "restart-grows": 3},
    {"server-nan": 2, "server-stopped": 2, "server-hangs": 2, "server-rank-hangs": 2},
    {"trainer-hangs": 4, "manager-stopped": 2},
)
#: The scenarios that start from the state that another scenario leaves, mapped to that scenario.
_FOLLOWS = {"node-joins": "node-lost", "restart-grows": "restart-shrinks"}
#: `network.py` runs these scenarios on hosts with their own addresses. On loopback, they run only if they are named.
_ON_HOSTS = {*_FOLLOWS, *_FOLLOWS.values()}
#: After these scenarios, the run also trains the rollout that they have interrupted.
_INTERRUPT = {*_RUNS[2], *_RUNS[3], "restart-shrinks", "manager-stopped"}
_ROLLOUTS = {name: rollouts for run in _RUNS for name, rollouts in run.items()}


@dataclass(frozen=True)
class ClusterTrial(Trial):
    """A trial that runs one scenario of `testbed/scenarios.py`."""

    scenario: str

    @property
    def name(self) -> str:
        return f"{self.scenario}/{self.setup.kind}"


def cluster_trials(*, lost_nodes: bool = True) -> list[Trial]:
    """Return one trial for each scenario with colocated servers, and one with servers on separate GPUs."""
    names = [name for name in _ROLLOUTS if lost_nodes or name not in _ON_HOSTS]
    return [ClusterTrial(Setup(2, "continue", kind), (), name) for kind in ("colocated", "separate") for name in names]


def cluster_sessions(trials: Iterable[Trial]) -> list[tuple[Setup, Sequence[Trial]]]:
    """Group the cluster trials among `trials` into runs."""
    selected = [trial for trial in trials if isinstance(trial, ClusterTrial)]
    return [
        (setup, group)
        for setup in sorted({trial.setup for trial in selected})
        for run in _RUNS
        if (group := [trial for trial in selected if trial.setup == setup and trial.scenario in run])
    ]


class ClusterChaos(SlimeChaos):
    """Runs cluster trials in addition to injected faults."""

    def session(self, setup: Setup, trials: Sequence[Trial]) -> list[Verdict]:
        names = [trial.scenario for trial in trials if isinstance(trial, ClusterTrial)]
        if not names:
            return super().session(setup, trials)
        needed = {*names, *map(_FOLLOWS.get, names)}
        try:
            self._run_scenarios(setup, [name for name in _ROLLOUTS if name in needed])
        except (SessionFailed, ValueError) as error:
            progress = self._output / "scenarios.json"
            passed = json.loads(progress.read_text()) if progress.exists() else {}
            where = next((f"in {name}" for name in names if name not in passed), "at its end")
            return [Verdict(trial, f"the run failed {where}: {error}", None) for trial in trials]
        return [Verdict(trial, "", None) for trial in trials]

    def _run_scenarios(self, setup: Setup, names: Sequence[str]) -> None:
        """Run the named scenarios in one training run.

        Raises SessionFailed unless the run ends with a clean audit and the same weights as the fault-free baseline.
        """
        baseline = self.baseline()
        last = sum(_ROLLOUTS[name] for name in names)
        last += names[-1] in _INTERRUPT
        python = self.slime.write_rollout_python(self.directory)
        options = ["--scenarios", *names, "--num-rollout", str(last + 1), "--rollout-python", str(python)]
        output = self._run([*options, *setup.options], "scenarios", save_interval=2)
        if problems := audit(read_events(output / "events.jsonl")).problems:
            raise SessionFailed(f"audit: {problems[0]} ({len(problems)} in all)")
        if (gap := distance(weights(output / f"weights-{last}"), weights(baseline / f"weights-{last}"))) > DISTANCE:
            raise SessionFailed(f"a weight differs from the baseline by {gap:.1e}")
