"""Inject faults into real training runs and verify the recovery from their event logs.

By default, this runs at most 40 trials that cover all pairs of injection point, fault type, cell, cell count and
policy. With --host slime, it also runs the cluster failures, or with --random draws layouts and pairs of faults.
With --network, the run is on simulated hosts, which become unreachable or are partitioned from each other.

A trial passes if its faults were detected, its steps were committed, the audit is clean, and the result matches a
fault-free baseline: bitwise weights with the policy `wait`, the first gradient within 1e-5 with `continue`, and
weights within 1e-5 in slime. The exit status is 0 if all trials pass.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from statistics import mean, median
from typing import Any

from rich.console import Console
from rich.table import Table

from tests.chaos.cluster import ClusterChaos, cluster_sessions, cluster_trials
from tests.chaos.network import (
    LAST_ROLLOUT,
    NetworkTrial,
    network_session,
    network_sessions,
    network_trials,
    stack_of,
)
from tests.chaos.random_trials import RandomChaos, forking, random_trials
from tests.chaos.slime import SERVER_TRIALS, Slime, SlimeChaos, framework_trials
from tests.chaos.testbed.hosts import NoTestNetwork, check_machine
from tests.chaos.trials import (
    Chaos,
    SessionFailed,
    SoakResult,
    TrainerRun,
    Trial,
    Verdict,
    all_trials,
    covering,
    quick_trials,
    sessions,
)
from trainer_hooks.audit import audit
from trainer_hooks.cells.faults import DRIVER_MOMENTS, STEP_MOMENTS, Fault
from trainer_hooks.events.log import Event, read_events

#: The number of kills in a soak test, at most one per rollout.
KILLS = 20
#: The injection points of those kills, by side.
_MOMENTS = {"trainer": (*DRIVER_MOMENTS, *STEP_MOMENTS, "refit"), "rollout": ("generate", "refit")}
# Rewards with and without failures may differ by this much by chance. The tolerance applies to the final held-out
# reward and to the mean over the run.
REWARD_BAND = 0.1
# The run uses four times the samples that the task needs, to reduce noise in the compared rewards.
_RUN = """--rollout-backend megatron --num-trainer-cells 2 --num-rollout-cells 2 --use-fault-tolerance
    --max-cell-restarts 1000 --heartbeat-misses 60 --check-weights --save-interval 20 --rollout-batch-size 128"""


def random_kills(rollouts: int, seed: int) -> list[Fault]:
    """Plan kills of both sides at random points. Raises ValueError if there are too few rollouts."""
    if rollouts < KILLS + 2:
        raise ValueError(
            f"--soak {rollouts}: each of {KILLS} kills needs a rollout of its own, so give {KILLS + 2} or more"
        )
    rng = random.Random(seed)
    kills = []
    for rollout in rng.sample(range(1, rollouts - 1), KILLS):
        side = rng.choice(tuple(_MOMENTS))
        kills.append(Fault(rng.choice(_MOMENTS[side]), "SIGKILL", side, rng.randrange(2), rollout))
    return kills


class BuiltIn(Chaos):
    """Runs chaos trials with the built-in trainer, and also its soak test: a long run with random kills."""

    def soak(self, rollouts: int) -> SoakResult:
        """Compare the rewards of a run with random kills and a fault-free one. Raises SessionFailed or ValueError."""
        options = [*_RUN.split(), "--num-rollout", str(rollouts), "--seed", str(self.seed), *self.extra]
        faults = [word for fault in random_kills(rollouts, self.seed) for word in ("--inject-fault", str(fault))]
        outputs = self.directory / "undisturbed", self.directory / "killed"
        for output, more in zip(outputs, ([], ["--enable-fault-injection", *faults]), strict=True):
            with TrainerRun(output, [*options, *more]) as run:
                run.finish(self.deadline_s)
        events = read_events(outputs[1] / "events.jsonl")
        problems = list(audit(events).problems)
        if (killed := sum(event.kind == "fault_injected" for event in events)) != KILLS:
            problems.append(f"{killed} cells were killed, not {KILLS}")
        baseline_reward, held_out = (_rewards(output, "eval/reward")[-1] for output in outputs)
        if abs(held_out - baseline_reward) > REWARD_BAND:
            problems.append(f"held-out reward {held_out:.3f}, without failures {baseline_reward:.3f}")
        expected, curve = (_rewards(output, "rollout/reward") for output in outputs)
        curve_gap = curve_distance(expected, curve)
        if curve_gap > REWARD_BAND:
            problems.append(f"the reward curve is {curve_gap:.3f} from that without failures, on average")
        figures = {
            "rollouts": rollouts,
            "kills": killed,
            "heal_s": median(heals(events)),
            "seconds": events[-1].time - events[0].time,
            "reward": held_out,
            "reward_undisturbed": baseline_reward,
            "reward_curve_distance": curve_gap,
        }
        return problems, figures


def heals(events: Iterable[Event]) -> list[float]:
    """Return the seconds from each trainer cell's death until its replacement was healed."""
    died: dict[int, float] = {}
    seconds = []
    for event in events:
        if event.kind == "cell_dead" and event["side"] == "trainer":
            died[event["cell"]] = event.time
        elif event.kind == "heal" and event["source"] is not None:
            seconds.append(event.time - died[event["cell"]])
    return seconds


def curve_distance(one: Sequence[float], other: Sequence[float], windows: int = 20) -> float:
    """Return the mean absolute difference of two curves, each averaged over `windows` equal parts."""
    size = max(1, len(one) // windows)
    pairs = [(mean(one[i : i + size]), mean(other[i : i + size])) for i in range(0, min(len(one), len(other)), size)]
    return mean(abs(a - b) for a, b in pairs)


def _rewards(output: Path, name: str) -> list[float]:
    """Return a metric by rollout. For a repeated rollout, the last value counts."""
    rows = [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]
    by_rollout = {row["rollout_id"]: row[name] for row in rows if name in row}
    if not by_rollout:
        raise SessionFailed(f"the run in {output} has logged no metric {name}")
    return [by_rollout[rollout] for rollout in sorted(by_rollout)]


# The timeouts in seconds for one training run, and for each rollout of a soak test.
_SESSION_S, _ROLLOUT_S = 1200.0, 15.0


def chosen(options: argparse.Namespace) -> list[Trial]:
    """Return the trials that the command line selects, without those that the --resume file records as passed.

    A random trial gets only one attempt, so it is also skipped if the file records a failure.
    """
    count = getattr(options, "random", None)
    quick, everything = quick_trials(), all_trials()
    if options.host:
        quick, everything = framework_trials(quick, policy="continue"), [*framework_trials(everything), *SERVER_TRIALS]
    cluster = cluster_trials(lost_nodes=bool(getattr(options, "only", ()))) if options.host else []
    network = network_trials(in_slime=bool(options.host))
    if count is not None:
        if not options.host or count < 1:
            raise SystemExit(f"error: --random {count} needs --host slime and at least one trial")
        trials = random_trials(count, options.seed)
    elif getattr(options, "cluster", False):
        if not cluster:
            raise SystemExit("error: --cluster needs --host slime")
        trials = cluster
    elif getattr(options, "network", False):
        trials = network
    elif options.only:
        trials = [t for t in dict.fromkeys(everything + quick + cluster + network) if t.name in options.only]
        if missing := sorted(set(options.only) - {t.name for t in trials}):
            raise SystemExit(f"error: no trial is named {', '.join(missing)}")
    elif options.quick:
        trials = quick
    else:
        trials = (everything if options.full else covering(everything, seed=options.seed)) + cluster
    done = set()
    if options.resume and options.resume.exists():
        lines = [json.loads(line) for line in options.resume.read_text().splitlines()]
        done = {line["trial"] for line in lines if line["held"] or count}
    return [t for t in trials if t.name not in done]


def show(verdicts: Sequence[Verdict], seed: int, console: Console) -> None:
    """Print the results of the trials."""
    table = Table("trial", "passed", "seconds", "problem", title=f"chaos, seed {seed}")
    for v in verdicts:
        noticed = f"{v.seconds:.2f} s" if v.seconds is not None else "–"
        table.add_row(v.trial.name, "yes" if v.held else "NO", noticed, v.why)
    console.print(table)
    console.print(f"{sum(v.held for v in verdicts)} of {len(verdicts)} passed")


def long_run(chaos: BuiltIn | SlimeChaos, rollouts: int, console: Console) -> int:
    """Run a soak test, print its result and return the exit status."""
    try:
        problems, figures = chaos.soak(rollouts)
    except (SessionFailed, ValueError) as error:
        console.print(f"the run failed: {error}", highlight=False)
        return 1
    for problem in problems:
        console.print(f"PROBLEM  {problem}", highlight=False)
    print(json.dumps({**figures, "held": not problems}))
    return int(bool(problems))


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--quick", action="store_true", help="Run eight trials on two cells")
    which.add_argument("--cluster", action="store_true", help="Run only the cluster failures (needs --host slime)")
    which.add_argument("--network", action="store_true", help="Run only the network failures (needs root and nftables)")
    which.add_argument("--full", action="store_true", help="Run every trial")
    which.add_argument("--soak", type=int, metavar="ROLLOUTS", help="Kill cells repeatedly during one long run")
    which.add_argument(
        "--random", type=int, metavar="N", help="Run the random trials of N seeds from --seed on (needs --host slime)"
    )
    which.add_argument("--only", nargs="+", default=[], metavar="NAME", help="Run these trials")
    parser.add_argument("--host", choices=["slime"], help="Test this framework instead of the built-in trainer")
    parser.add_argument("--host-root", metavar="DIRECTORY", help="slime's checkout (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", metavar="PYTHON", help="slime's interpreter (default: $SLIME_PYTHON)")
    parser.add_argument("--budget", type=float, metavar="MINUTES", help="Start no new run after this time")
    parser.add_argument("--resume", type=Path, metavar="FILE", help="Append results here, and skip trials that passed")
    parser.add_argument("--seed", type=int, default=1, help="Seed of the trial selection and the runs")
    parser.add_argument("--session-deadline", type=float, metavar="SECONDS", help="Timeout of one training run")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="Keep the runs' output here")
    parser.add_argument("--list", action="store_true", help="Only list the trials")
    parser.add_argument("extra", nargs="*", help="Additional trainer options, after --")
    options = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM also stops the current run.
    console = Console()
    trials = [] if options.soak else chosen(options)
    if options.list:
        print("\n".join(t.name for t in trials))
        return 0
    if network_sessions(trials):
        try:
            check_machine()
        except NoTestNetwork as error:
            raise SystemExit(f"error: {error}") from None
    results: list[Verdict] = []
    began = time.monotonic()
    output: Any = nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory(prefix="chaos-")
    with output as directory, ExitStack() as stack:
        deadline_s = options.session_deadline or (options.soak * _ROLLOUT_S if options.soak else _SESSION_S)
        runs = Path(directory).resolve(), options.seed, options.extra, deadline_s
        slime = Slime.find(options.host_root, options.host_python) if options.host else None
        chaos: BuiltIn | SlimeChaos = BuiltIn(*runs) if slime is None else ClusterChaos(slime, *runs)
        groups = sessions(trial for trial in trials if trial.breaks) + cluster_sessions(trials)
        if on_hosts := network_sessions(trials):
            groups += on_hosts
            chaos.longest = LAST_ROLLOUT
            forked = stack.enter_context(stack_of(chaos))
        if slime is not None and options.random and trials:
            chaos = RandomChaos(stack.enter_context(forking(slime)), *runs)
            groups = [(trial.setup, [trial]) for trial in trials]
        if options.soak:
            return long_run(chaos, options.soak, console)
        for setup, group in groups:
            if options.budget is not None and time.monotonic() - began > options.budget * 60:
                console.print(f"the budget of {options.budget:g} minutes is used up; skipping {setup} and later runs")
                break
            print(group[0].name if options.random else f"{setup}: {len(group)} trials", flush=True)
            started = time.monotonic()
            if isinstance(group[0], NetworkTrial):
                run_results = network_session(
                    chaos, forked, group, Path(tempfile.mkdtemp(prefix="hosts-", dir=runs[0]))
                )
            else:
                run_results = chaos.session(setup, group)
            results += run_results
            if options.resume:
                with open(options.resume, "a") as file:
                    for v in run_results:
                        row = {"trial": v.trial.name, "held": v.held, "why": v.why, "seconds": v.seconds}
                        row |= {"seed": options.seed, "run_seconds": round(time.monotonic() - started)}
                        file.write(json.dumps(row) + "\n")
    show(results, options.seed, console)
    return 0 if results and all(v.held for v in results) else int(bool(trials))
