"""Print one Markdown page about a trial (docs/trial.md), from whichever of its steps have run.

The command only reads the trial's directory. The page is meant to be pasted into an issue, so it takes only numbers from
the logs, the event logs and the comparison: their texts may hold prompts, paths, host names and tokens.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from megatron_rollout import __version__
from trainer_hooks.audit import audit
from trainer_hooks.failures import reject
from trainer_hooks.frameworks.launcher.run_facts import FACTS_FILE
from trainer_hooks.log import Event, iter_events, read_events

PASSED, FAILED, NOT_RUN = "passed", "**failed**", "not run"
#: The trial's runs, ordered by how closely their layout matches that of the real run.
_RUNS = ("live", "cells", "plain", "record")
_RECORDED_ROLLOUTS = 3
#: Two gradient norms may differ by this fraction through rounding, because cells pack different micro-batches.
_NORM_TOLERANCE = 0.02
#: A logprob difference may be this multiple of the one that it is compared with. Below the floor, any ratio is rounding.
_LOGPROB_FACTOR, _LOGPROB_FLOOR = 2.0, 1e-3
#: The frameworks log each optimizer step as a dictionary, whose values may be tensors or NumPy scalars.
_METRIC = re.compile(r"'train/([\w-]+)': (?:[\w.]+\(\[?)?(-?(?:\d[\d.]*(?:e[-+]?\d+)?|nan|inf))")
_TROUBLESHOOT = "See docs/troubleshooting.md, and report it."


class Result(NamedTuple):
    """The result of one check: its status, what it observed, the user's next step, and a table with a header row."""

    status: str
    finding: str = ""
    next_step: str = ""
    table: Sequence[Sequence[object]] = ()


def check_installation(trial: Path) -> Result:
    lines = (trial / "doctor.log").read_text(errors="replace").splitlines()
    levels = Counter(line.partition(" ")[0] for line in lines)
    finding = f"{levels['ok']} ok, {levels['warning']} warnings, {levels['error']} errors"
    if levels["error"] or levels["Traceback"] or not levels["ok"]:
        return Result(FAILED, finding, "Follow the remedies in `doctor.log`.")
    return Result(PASSED, finding)


def check_recording(trial: Path) -> Result:
    dumps = len(list(trial.glob("record/rollout_data/[0-9]*.pt")))
    if dumps < _RECORDED_ROLLOUTS:
        return Result(FAILED, f"{dumps} of {_RECORDED_ROLLOUTS} rollouts", "Read the end of `record.log`.")
    return Result(PASSED, f"{dumps} rollouts")


def check_speed(trial: Path) -> Result:
    comparison = json.loads((trial / "compare.json").read_text())
    table: list[Sequence[object]] = [("Engine", "Rollout", "Speed ratio", "95 % interval", "Logprob difference")]
    labels = {}
    for number, (name, engine) in enumerate(comparison["engines"].items(), 1):
        kind = name.split()[0] if name.split()[0] in ("sglang", "megatron") else "engine"
        labels[name] = name if name == kind else f"{kind} (row {number})"  # Other names hold the user's options.
        interval = " to ".join(f"{bound:.2f}" for bound in engine["ratio_interval"] or ())
        difference = "" if engine["logprob_diff"] is None else f"{engine['logprob_diff']:.2g}"
        interval = "" if name == comparison["baseline"] else interval
        table.append((labels[name], f"{engine['rollout_s']:.1f} s", f"{engine['ratio']:.2f}", interval, difference))
    winner = labels.get(comparison["winner"], "")
    finding = f"{winner} is the fastest" if winner else "no winner"
    finding += f"; rounds: {len(comparison['groups_by_round'])}, warnings: {len(comparison['warnings'])}"
    if comparison["whole_rollout_ratio"]:
        finding += f"; whole rollouts are about {comparison['whole_rollout_ratio']:.2f} times as fast"
    if winner.startswith("megatron"):
        return Result(PASSED, finding, "Read the warnings in `compare.json`." * bool(comparison["warnings"]), table)
    return Result(FAILED, finding, "Keep SGLang, with which cells work too. `compare.json` has the details.", table)


def check_gradients(trial: Path) -> Result:
    plain, cells = (_logged(trial / f"{run}.log", "grad_norm") for run in ("plain", "cells"))
    table: list[Sequence[object]] = [("Role and step", "Without cells", "With cells", "Relative difference")]
    differences = []
    for role, step in sorted(plain.keys() & cells.keys()):  # Ray may leave out a line that several cells print.
        expected = plain[role, step][0]
        difference, norm = max((_relative_difference(expected, norm), norm) for norm in cells[role, step])
        differences.append(difference)
        table.append((f"{role} {step}", f"{expected:.6g}", f"{norm:.6g}", f"{difference:.1e}"))
    ends = [max((step for _, step in norms), default=None) for norms in (plain, cells)]
    if not differences or ends[0] != ends[1]:
        finding = f"steps logged without cells: {len(plain)}, with cells: {len(cells)}"
        return Result(FAILED, finding, "Read the ends of `plain.log` and `cells.log`.", table)
    finding = f"the norms differ by up to {max(differences):.1e}, and {_NORM_TOLERANCE:g} counts as rounding"
    if max(differences) > _NORM_TOLERANCE:
        return Result(FAILED, finding, "Do not train with cells, and report it.", table)
    if not any(norms[0] for norms in plain.values()):
        return Result(NOT_RUN, "all gradients are zero", "Record prompts whose answers get different rewards.", table)
    return Result(PASSED, finding, table=table)


def check_kill(trial: Path) -> Result:
    events = read_events(trial / "cells/events.jsonl")
    death = next((event for event in events if event.kind == "cell_dead" and event["side"] == "trainer"), None)
    if death is None:
        return Result(NOT_RUN, "no cell has died", "Delete `cells/`, and repeat step 4 with `--inject-fault`.")
    later = [event for event in events if event.seq > death.seq]
    if not any(event.kind == "committed" for event in later):
        return Result(FAILED, "no step was committed after the kill", "Read the end of `cells.log`.")
    heal = next((event for event in later if event.kind == "heal" and event["cell"] == death["cell"]), None)
    lost_s = _retry_delay_s(events) + (_wait_for_heal_s(events, heal) if heal else 0.0)
    finding = f"it lost {lost_s:.1f} s to discarded attempts and to waiting; the replacement "
    finding += f"joined after {heal.time - death.time:.1f} s" if heal else "had not joined when the run ended"
    training = [f"{event['seconds']:.1f}" for event in events if event.kind == "phase" and event["phase"] == "train"]
    return Result(PASSED, finding + f"; training the rollouts took {', '.join(training)} s" * bool(training))


def _retry_delay_s(events: Sequence[Event]) -> float:
    """Return the seconds between the first and the last attempt at each step, summed over the steps."""
    starts = defaultdict(list)
    for event in events:
        if event.kind == "attempt":
            starts[event["role"], event["rollout_id"], event["step_index"]].append(event.time)
    return sum(times[-1] - times[0] for times in starts.values())


def _wait_for_heal_s(events: Sequence[Event], heal: Event) -> float:
    """Return the seconds for which a training call waited for this heal, outside of any attempt at a step.

    That happens, for example, after the call's last step was committed.
    """
    steps = [event for event in events if event.seq < heal.seq and event.kind in ("attempt", "committed")]
    if not steps or steps[-1].kind == "attempt":
        return 0.0  # `_retry_delay_s` covers a wait between two attempts.
    calls = [event for event in events if event.seq > heal.seq and event.get("phase") == "train"]
    began = calls[0]["at"] - calls[0]["seconds"] if calls else heal.time
    return max(0.0, heal.time - max(began, steps[-1].time))


def check_audit(trial: Path, run: str) -> Result:
    log = trial / run / "events.jsonl"
    if not log.exists():
        return Result(FAILED, "the run has no event log", f"Read the end of `{run}.log`.")
    report = audit(iter_events(log))
    if not report.finished:
        return Result(FAILED, "the run has not finished", f"Wait for it, or read the end of `{run}.log`.")
    if report.problems:
        next_step = f"`megatron-rollout audit $TRIAL/{run}` lists them. Report them."
        return Result(FAILED, f"problems: {len(report.problems)}", next_step)
    counts = (report.counts.get(name, 0) for name in ("committed", "samples committed", "cell_dead"))
    return Result(PASSED, "clean; steps: {}, samples: {}, deaths: {}".format(*counts))


def check_logprobs(trial: Path) -> Result:
    sglang, live = (_logged(trial / f"{run}.log", "train_rollout_logprob_abs_diff") for run in ("plain", "live"))
    if not (sglang and live):
        next_step = "Read the ends of `plain.log` and `live.log`. Some options turn this metric off."
        return Result(NOT_RUN, "a run has logged no logprob difference", next_step)
    baseline, first, last = sglang[min(sglang)][0], live[min(live)][0], live[max(live)][0]
    finding = (
        f"the mean difference is {baseline:.2g} for SGLang, and {first:.2g} in the live run, or {last:.2g} at its end"
    )
    for value, reference in ((first, baseline), (last, first)):
        if not value <= max(_LOGPROB_FLOOR, _LOGPROB_FACTOR * reference):  # Also catches NaN.
            return Result(FAILED, finding, _TROUBLESHOOT)
    return Result(PASSED, finding)


def _logged(log: Path, metric: str) -> dict[tuple[str, int], list[float]]:
    """Return the values of a `train/` metric in a run's output, by role and optimizer step. Each cell logs one."""
    values = defaultdict(list)
    with log.open(errors="replace") as lines:
        for line in lines:
            numbers = dict(_METRIC.findall(line))
            for role, name in (("actor", metric), ("critic", f"critic-{metric}")):
                if name in numbers and "step" in numbers:
                    values[role, int(numbers["step"])].append(float(numbers[name]))
    return values


def _relative_difference(expected: float, value: float) -> float:
    if not (math.isfinite(expected) and math.isfinite(value)):
        return math.inf
    return abs(value - expected) / (max(abs(expected), abs(value)) or 1.0)


#: Each check's title and function, and the files that it needs, each with the step of the trial that writes it.
CHECKS: Sequence[tuple[str, Callable[[Path], Result], dict[str, int]]] = (
    ("The installation works", check_installation, {"doctor.log": 1}),
    ("Rollouts are recorded", check_recording, {"record.log": 2}),
    ("The engine is faster than SGLang", check_speed, {"compare.json": 3}),
    ("Cells have the same gradients", check_gradients, {"plain.log": 4, "cells.log": 4}),
    ("The run survives a killed cell", check_kill, {"cells/events.jsonl": 4}),
    ("Audit of the run with the kill", lambda trial: check_audit(trial, "cells"), {"cells.log": 4}),
    ("Audit of the live run", lambda trial: check_audit(trial, "live"), {"live.log": 5}),
    ("Logprobs stay close to the trainer's", check_logprobs, {"plain.log": 4, "live.log": 5}),
)
_UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError)


def _run_check(trial: Path, check: Callable[[Path], Result], inputs: dict[str, int]) -> Result:
    if missing := sorted({step for name, step in inputs.items() if not (trial / name).exists()}):
        return Result(NOT_RUN, next_step=f"Run step {' and step '.join(map(str, missing))}.")
    try:
        return check(trial)
    except _UNREADABLE as error:
        print(f"warning: {error!r}", file=sys.stderr)  # It may hold a path, so it stays off the page.
        return Result(FAILED, f"a file cannot be read ({type(error).__name__})", f"Repeat step {max(inputs.values())}.")


def _setup(trial: Path) -> Iterator[str]:
    """Yield the lines about the versions, the GPUs, the model and the layout."""
    for run in _RUNS:
        try:
            facts = json.loads((trial / run / FACTS_FILE).read_text())
            gpus = "; ".join(f"{count} x {gpu}" for gpu, count in Counter(facts["gpus"]).items())
            model, layout = (", ".join(f"{k} {v}" for k, v in facts[part].items()) for part in ("model", "layout"))
            versions = ", ".join(facts["versions"])
        except _UNREADABLE:
            continue
        yield f"- Versions: {versions}"
        yield f"- GPUs of the driver's node: {gpus or 'none'}"
        yield f"- Model: {model or 'unknown'}"
        yield f"- Layout of the run `{run}`: {layout}"
        return
    yield f"No run has recorded its setup yet. This is megatron-rollout {__version__}."


def _table(rows: Sequence[Sequence[object]]) -> list[str]:
    return [f"| {' | '.join(map(str, row))} |" for row in (rows[0], ["---"] * len(rows[0]), *rows[1:])]


def page(trial: Path) -> str:
    """Return the report on the trial in this directory."""
    results = {title: _run_check(trial, check, inputs) for title, check, inputs in CHECKS}
    rows = [(title, result.status, result.finding, result.next_step) for title, result in results.items()]
    lines = ["# Trial of megatron-rollout", "", *_setup(trial), ""]
    lines += _table([("Check", "Result", "Finding", "Next step"), *rows])
    if all(result.status == PASSED for result in results.values()):
        lines += ["", "All checks have passed. Next, change your real script as docs/slime.md or docs/miles.md says."]
    for title, result in results.items():
        if len(result.table) > 1:
            lines += ["", f'## Figures for "{title}"', "", *_table(result.table)]
    return "\n".join(lines)


def main(argv: Sequence[str] | None = None) -> int:
    """Print the trial's report. Return 0 even if checks have failed, or 2 if the directory holds no trial."""
    parser = argparse.ArgumentParser(prog="megatron-rollout report", description=__doc__)
    parser.add_argument("trial", type=Path, metavar="TRIAL_DIRECTORY", help="The directory $TRIAL of docs/trial.md.")
    trial = parser.parse_args(argv).trial
    if not any(os.path.exists(trial / name) for _, _, inputs in CHECKS for name in inputs):
        return reject(ValueError(f"{trial} has no file of a trial, such as record.log; give $TRIAL of docs/trial.md"))
    print(page(trial))
    return 0


if __name__ == "__main__":
    sys.exit(main())
