"""Chaos trials on simulated hosts: unreachable nodes, network partitions, and restarts on fewer nodes.

`network_faults.py` has the scenarios. Each trial reports the time until the next rollout begins.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from tests.chaos.network_faults import Layout, Stack, network_run, rollouts_of, with_forks
from tests.chaos.random_trials import _SERVER_MODULES, _SLIME_MODULES
from tests.chaos.slime import DISTANCE, SlimeChaos, distance, weights
from tests.chaos.trials import Chaos, SessionFailed, Setup, TrainerRun, Trial, Verdict, weights_by_version
from trainer_hooks.audit import audit
from trainer_hooks.events.log import Event, read_events

#: The second worker host has both a trainer cell and a server.
MIXED = Layout((0, 1, 2, 1))
APART = Layout((0, 1, 1, 1, 1))
COLOCATED = Layout((0, 1, 1), colocated=True, options=["--colocate"])
#: With three of the four cells, the servers would begin in the middle of a host.
TWO_GPUS = Layout((0, 2, 2, 2, 2), cells=4, servers=4)
#: For each kind of setup, its training runs, each as a layout and the scenarios that it goes through.
_RUNS = {
    "separate": (
        (MIXED, ("silent-in-update", "silent-in-generation")),
        (MIXED, ("silent-in-reduce", "silent-in-heal")),
        (MIXED, ("short-cut", "silent-in-save")),
        (MIXED, ("cell-cut-from-server",)),
        (APART, ("cells-cut",)),
        (TWO_GPUS, ("restart-shrinks", "restart-grows")),
    ),
    "colocated": (
        (COLOCATED, ("silent-in-generation", "silent-in-update")),
        (COLOCATED, ("restart-shrinks", "restart-grows")),
    ),
    "plain": ((APART, ("silent-in-generation", "silent-in-update", "silent-sender")),),
}
#: The last rollout of the longest run.
LAST_ROLLOUT = rollouts_of(max(len(scenarios) for runs in _RUNS.values() for _, scenarios in runs)) - 1
#: A small run of the built-in task, whose every step changes the weights.
_BUILT_IN = """--rollout-backend megatron --num-trainer-cells 2 --num-rollout-cells 2 --rollout-batch-size 8
    --n-samples-per-prompt 4 --global-batch-size 16 --entropy-coef 0.05 --lr-warmup-iters 0 --warmup-steps 0
    --lr-decay-style constant --rollout-max-requests 32 --deterministic --check-weights --use-fault-tolerance"""
ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class NetworkTrial(Trial):
    """A trial that runs one network scenario. `run` is the index of its training run among the `_RUNS` of its kind."""

    scenario: str
    run: int

    @property
    def name(self) -> str:
        return f"{self.scenario}/{self.setup.kind}/network"


def network_trials(in_slime: bool) -> list[Trial]:
    """Return the trials of slime, with separate and with colocated servers, or those of the built-in trainer."""
    return [
        NetworkTrial(Setup(layout.cells, "continue", kind), (), scenario, number)
        for kind in (("separate", "colocated") if in_slime else ("plain",))
        for number, (layout, scenarios) in enumerate(_RUNS[kind])
        for scenario in scenarios
    ]


def network_sessions(trials: Iterable[Trial]) -> list[tuple[Setup, Sequence[Trial]]]:
    """Group the network trials among `trials` into runs."""
    runs: dict[tuple[Setup, int], list[Trial]] = {}
    for trial in trials:
        if isinstance(trial, NetworkTrial):
            runs.setdefault((trial.setup, trial.run), []).append(trial)
    return [(setup, group) for (setup, _), group in runs.items()]


def framework_options(layout: Layout, output: Path, *, always_saves: bool) -> list[str]:
    """Return slime's or Miles' options for a run in `layout`.

    With `always_saves`, the run saves a checkpoint after every rollout, and otherwise only after the last one.
    """
    per_node = min(filter(None, layout.ranks))
    sizes = f"""--num-trainer-cells {layout.cells} --rollout-num-gpus {layout.servers} --num-gpus-per-node {per_node}
        --actor-num-nodes {layout.cells // per_node} --actor-num-gpus-per-node {per_node}
        --micro-batch-size 4 --save-interval {1 if always_saves else 1000}"""
    return [*sizes.split(), "--save", str(output / "checkpoints"), *layout.options]


def run_scenarios(
    stack: Stack, layout: Layout, program: Sequence[str], output: Path, seconds: dict[str, float | None]
) -> list[Event]:
    """Run the scenarios named by the keys of `seconds` in one training run, and return the finished run's events.

    Each scenario's recovery time is stored in `seconds`.

    Raises:
        SessionFailed: A scenario, the end of the run or its audit has failed.
    """
    where = "at its start"
    try:
        with network_run(stack, layout, [*program, "--num-rollout", str(rollouts_of(len(seconds)))], output) as run:
            for scenario in seconds:
                where = f"in {scenario}"
                seconds[scenario] = run.run(scenario)
                print(f"{output.name}, {scenario}: the next rollout began after {seconds[scenario]:.0f} s", flush=True)
            where = "at its end"
            run.finish()
    except SessionFailed as error:
        raise SessionFailed(f"the run failed {where}: {error}") from error
    events = read_events(output / "events.jsonl")
    if problems := audit(events).problems:
        raise SessionFailed(f"audit: {problems[0]} ({len(problems)} in all)")
    return events


def network_session(chaos: Chaos, stack: Stack, trials: Sequence[Trial], output: Path) -> list[Verdict]:
    """Run network trials that share one training run, and return their results.

    The trainer is slime if `chaos` is a `SlimeChaos`, and otherwise the built-in one. Raises NoTestNetwork if this
    machine cannot create the hosts.
    """
    selected = [trial for trial in trials if isinstance(trial, NetworkTrial)]
    layout, scenarios = _RUNS[selected[0].setup.kind][selected[0].run]
    needed = {trial.scenario for trial in selected}
    needed |= {"restart-shrinks"} if "restart-grows" in needed else set()
    seconds: dict[str, float | None] = {scenario: None for scenario in scenarios if scenario in needed}
    problem = ""
    try:
        if isinstance(chaos, SlimeChaos):
            _in_slime(chaos, stack, layout, seconds, output)
        else:
            _in_built_in(chaos, stack, layout, seconds, output)
    except (SessionFailed, ValueError) as error:
        problem = str(error)
    return [Verdict(trial, problem, seconds[trial.scenario]) for trial in selected]


def stack_of(chaos: Chaos) -> AbstractContextManager[Stack]:
    """Return a context manager that starts fork servers, and yields the `Stack` for the trainer that `chaos` tests."""
    if isinstance(chaos, SlimeChaos):
        slime = chaos.slime
        stack = Stack(slime.python, {"PYTHONPATH": slime._variables()["PYTHONPATH"]}, [ROOT, slime.root])
        return with_forks(stack, {slime.python: _SLIME_MODULES, sys.executable: _SERVER_MODULES})
    paths = Path(__file__).with_name("testbed") / "site", ROOT / "plugins", ROOT
    stack = Stack(sys.executable, {"PYTHONPATH": os.pathsep.join(map(str, paths))}, [ROOT], has_gpus=False)
    return with_forks(stack, {sys.executable: [*_SERVER_MODULES, "trainer_hooks.trainer.step.worker", "ray"]})


def slime_program(chaos: SlimeChaos, layout: Layout, output: Path, *, always_saves: bool = False) -> list[str]:
    """Return the arguments of `testbed/on_host.py` for a run of slime with our servers."""
    output.mkdir(parents=True, exist_ok=True)
    program = ["framework", str(chaos.directory / "job"), str(chaos.slime.root / "train.py"), "ours"]
    program += framework_options(layout, output, always_saves=always_saves)
    program += ["--save-hf", str(output / "weights-{rollout_id}")]
    program += [] if layout.colocated else ["--check-weights"]
    return [*program, "--rollout-python", str(chaos.slime.write_rollout_python(output)), *chaos.extra]


def _in_slime(chaos: SlimeChaos, stack: Stack, layout: Layout, seconds: dict[str, float | None], output: Path) -> None:
    baseline = chaos.baseline()
    always_saves = not seconds.keys().isdisjoint({"silent-in-save", "restart-shrinks"})
    run_scenarios(stack, layout, slime_program(chaos, layout, output, always_saves=always_saves), output, seconds)
    last = f"weights-{rollouts_of(len(seconds)) - 1}"
    if (gap := distance(weights(output / last), weights(baseline / last))) > DISTANCE:
        raise SessionFailed(f"a weight differs from the baseline by {gap:.1e}")


def _in_built_in(chaos: Chaos, stack: Stack, layout: Layout, seconds: dict[str, float | None], output: Path) -> None:
    """Run the scenarios with the built-in trainer, and compare its weights with those of a fault-free run.

    The weights must be bitwise equal at every version before the first death of a trainer cell.
    """
    options = [*_BUILT_IN.split(), "--seed", str(chaos.seed), *chaos.extra]
    events = run_scenarios(stack, layout, ["built-in", *options], output, seconds)
    checksums = weights_by_version(
        takewhile(lambda event: (event.kind, event.get("side")) != ("cell_dead", "trainer"), events)
    )
    options += ["--num-rollout", str(max(checksums) - 1)]
    with TrainerRun(output / "baseline", options, environment=stack.variables) as run:
        run.finish(chaos.deadline_s)
    expected = weights_by_version(read_events(output / "baseline/events.jsonl"))
    if differing := [version for version in checksums if checksums[version] != expected[version]]:
        raise SessionFailed(f"the weights of version {differing[0]} are not those of the baseline")
