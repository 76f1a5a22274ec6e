"""`python -m trainer_hooks.chaos`: breaks the real trainer at every moment, and proves from its log what became of it.

    --quick             eight named trials, on two cells
    (no option)         a subset that covers every pair of (moment, kind, cell, cells, policy), at most 40 trials
    --full              every trial
    --soak ROLLOUTS     a long run that loses 20 cells of both sides at random, beside the same run without
    --budget MINUTES    start no further session after so long
    --resume FILE       results are kept here, a line a trial; what held before is not tried again
    --host slime        in that trainer's own, unmodified script, without GPUs; --soak N then kills every third rollout

A trial holds if its failures were injected and noticed, its steps were committed, the audit of its session's log is
clean and, with the policy `wait`, the weights are bitwise those of the same run without failure; with `continue` the
gradient of the session's first steps, from the same weights and samples, is the same to 1e-5. In a host the weights of
every rollout are within 1e-5 of those that one undisturbed rank has. Exit status 0: all held.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from pathlib import Path
from statistics import mean, median
from typing import Any

from rich.console import Console
from rich.table import Table

from trainer_hooks.audit import audit
from trainer_hooks.chaos.slime import SERVER_TRIALS, Slime, SlimeChaos, host_trials
from trainer_hooks.chaos.trials import (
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
from trainer_hooks.faults import DRIVER_MOMENTS, STEP_MOMENTS, Fault
from trainer_hooks.log import Event, read_events

#: Of a soak, each in a rollout of its own.
KILLS = 20
#: Where they strike: any moment of a rollout's work.
_MOMENTS = {"trainer": (*DRIVER_MOMENTS, *STEP_MOMENTS, "refit"), "rollout": ("generate", "refit")}
#: Difference of rewards, with and without failures, that chance explains: held out at the end, and on average over the run.
REWARD_BAND = 0.1
#: Four times the samples that the task needs: the rewards that are compared are less noisy.
_RUN = """--rollout-backend megatron --num-trainer-cells 2 --num-rollout-cells 2 --use-fault-tolerance
    --max-cell-restarts 1000 --heartbeat-misses 60 --check-weights --save-interval 20 --rollout-batch-size 128"""


def random_kills(rollouts: int, seed: int) -> list[Fault]:
    """Cells of both sides, at random moments of random rollouts. Raises ValueError: there are too few rollouts."""
    if rollouts < KILLS + 2:
        raise ValueError(
            f"--soak {rollouts}: each of {KILLS} kills needs a rollout of its own, so give {KILLS + 2} or more"
        )
    rng = random.Random(seed)
    found = []
    for rollout in rng.sample(range(1, rollouts - 1), KILLS):
        side = rng.choice(tuple(_MOMENTS))
        found.append(Fault(rng.choice(_MOMENTS[side]), "SIGKILL", side, rng.randrange(2), rollout))
    return found


class BuiltIn(Chaos):
    """The built-in trainer, which can also learn for long while cells of it are killed."""

    def soak(self, rollouts: int) -> SoakResult:
        """Raises SessionFailed if a run does not end, or leaves something behind; ValueError: see `random_kills`."""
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
        without, held_out = (_rewards(output, "eval/reward")[-1] for output in outputs)
        if abs(held_out - without) > REWARD_BAND:
            problems.append(f"held-out reward {held_out:.3f}, without failures {without:.3f}")
        expected, curve = (_rewards(output, "rollout/reward") for output in outputs)
        apart = curve_distance(expected, curve)
        if apart > REWARD_BAND:
            problems.append(f"the reward curve is {apart:.3f} from that without failures, on average")
        figures = {
            "rollouts": rollouts,
            "kills": killed,
            "heal_s": median(heals(events)),
            "seconds": events[-1].time - events[0].time,
            "reward": held_out,
            "reward_undisturbed": without,
            "reward_curve_distance": apart,
        }
        return problems, figures


def heals(events: Iterable[Event]) -> list[float]:
    """Seconds from each death of a trainer cell until its replacement held the run's state."""
    died: dict[int, float] = {}
    seconds = []
    for event in events:
        if event.kind == "cell_dead" and event["side"] == "trainer":
            died[event["cell"]] = event.time
        elif event.kind == "heal" and event["source"] is not None:
            seconds.append(event.time - died[event["cell"]])
    return seconds


def curve_distance(one: Sequence[float], other: Sequence[float], windows: int = 20) -> float:
    """Mean difference of two curves of equal length, each smoothed over `windows` equal parts."""
    size = max(1, len(one) // windows)
    pairs = [(mean(one[i : i + size]), mean(other[i : i + size])) for i in range(0, min(len(one), len(other)), size)]
    return mean(abs(a - b) for a, b in pairs)


def _rewards(output: Path, name: str) -> list[float]:
    """By rollout; of one that was done again, the last."""
    rows = [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]
    found = {row["rollout_id"]: row[name] for row in rows if name in row}
    if not found:
        raise SessionFailed(f"{output} holds no {name}")
    return [found[rollout] for rollout in sorted(found)]


#: Seconds that one run of the trainer may take: of a session, and of each rollout of a soak.
_SESSION_S, _ROLLOUT_S = 1200.0, 15.0


def chosen(options: argparse.Namespace) -> list[Trial]:
    """The trials that the options ask for, without those that held before."""
    quick, everything = quick_trials(), all_trials()
    if options.host:
        quick, everything = host_trials(quick, policy="continue"), [*host_trials(everything), *SERVER_TRIALS]
    if options.only:
        trials = [t for t in dict.fromkeys(everything + quick) if t.name in options.only]
        if missing := sorted(set(options.only) - {t.name for t in trials}):
            raise SystemExit(f"error: no trial is named {', '.join(missing)}")
    elif options.quick:
        trials = quick
    else:
        trials = everything if options.full else covering(everything, seed=options.seed)
    done = set()
    if options.resume and options.resume.exists():
        lines = [json.loads(line) for line in options.resume.read_text().splitlines()]
        done = {line["trial"] for line in lines if line["held"]}
    return [t for t in trials if t.name not in done]


def show(verdicts: Sequence[Verdict], seed: int, console: Console) -> None:
    table = Table("trial", "held", "noticed after", "why not", title=f"chaos, seed {seed}")
    for v in verdicts:
        noticed = f"{v.seconds:.2f} s" if v.seconds is not None else "–"
        table.add_row(v.trial.name, "yes" if v.held else "NO", noticed, v.why)
    console.print(table)
    console.print(f"{sum(v.held for v in verdicts)} of {len(verdicts)} held")


def long_run(chaos: BuiltIn | SlimeChaos, rollouts: int, console: Console) -> int:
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
        prog="python -m trainer_hooks.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--quick", action="store_true")
    which.add_argument("--full", action="store_true")
    which.add_argument("--soak", type=int, metavar="ROLLOUTS")
    which.add_argument("--only", nargs="+", default=[], metavar="NAME", help="these trials")
    parser.add_argument("--host", choices=["slime"])
    parser.add_argument("--host-root", metavar="DIRECTORY", help="its checkout (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", metavar="PYTHON", help="of an environment for it (default: $SLIME_PYTHON)")
    parser.add_argument("--budget", type=float, metavar="MINUTES")
    parser.add_argument("--resume", type=Path, metavar="FILE")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--session-deadline", type=float, metavar="SECONDS", help="of one run of the trainer")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep the runs' output here")
    parser.add_argument("--list", action="store_true", help="print the trials and do nothing")
    parser.add_argument("extra", nargs="*", help="further options of the trainer, after --")
    options = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a run that goes on is ended first
    console = Console()
    trials = [] if options.soak else chosen(options)
    if options.list:
        print("\n".join(t.name for t in trials))
        return 0
    verdicts: list[Verdict] = []
    began = time.monotonic()
    output: Any = nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory(prefix="chaos-")
    with output as directory:
        deadline_s = options.session_deadline or (options.soak * _ROLLOUT_S if options.soak else _SESSION_S)
        runs = Path(directory), options.seed, options.extra, deadline_s
        slime = Slime.find(options.host_root, options.host_python) if options.host else None
        chaos = BuiltIn(*runs) if slime is None else SlimeChaos(slime, *runs)
        if options.soak:
            return long_run(chaos, options.soak, console)
        for setup, group in sessions(trials):
            if options.budget is not None and time.monotonic() - began > options.budget * 60:
                console.print(f"the budget of {options.budget:g} minutes is used up: {setup} and what follows is left")
                break
            console.print(f"{setup}: {len(group)} trials", highlight=False)
            found = chaos.session(setup, group)
            verdicts += found
            if options.resume:
                with open(options.resume, "a") as file:
                    for v in found:
                        row = {"trial": v.trial.name, "held": v.held, "why": v.why, "seconds": v.seconds}
                        file.write(json.dumps({**row, "seed": options.seed}) + "\n")
    show(verdicts, options.seed, console)
    return 0 if verdicts and all(v.held for v in verdicts) else int(bool(trials))
