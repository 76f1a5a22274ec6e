"""Print one Markdown page about a trial (docs/trial.md), from whichever of its steps have run, or about a run.

A check passes only on complete evidence. With less it is "not run", unless the evidence at hand already fails it.

The command only reads the directory. The page is meant to be pasted into an issue, so it takes only numbers,
versions and fixed names from the files: their texts may hold prompts, paths, host names and tokens.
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
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from megatron_rollout import __version__
from trainer_hooks.audit import audit
from trainer_hooks.audit.heals import replacement_after, trainer_deaths
from trainer_hooks.compare.tolerance import DECODING, PREFILL, tolerance_of
from trainer_hooks.events.log import Event, read_events
from trainer_hooks.failures import reject
from trainer_hooks.frameworks.metrics.logged_metrics import metrics_in
from trainer_hooks.frameworks.rank.step_lines import STEPS_FOLDER
from trainer_hooks.report.run_report import (
    DEATHS,
    UNREADABLE,
    count_lean,
    describe_deaths,
    describe_lean_steps,
    describe_setup,
    facts_of,
    markdown_table,
    rollout_rows,
    run_page,
)
from trainer_hooks.runs.launch_record import TRUE_ON_POLICY
from trainer_hooks.samples.zero_advantages import OF_TRAINED

PASSED, FAILED, NOT_RUN, NOT_APPLICABLE = "passed", "**failed**", "not run", "does not apply"
#: The trial's runs with their steps, ordered by how closely their layout matches that of the real run.
_RUNS = {"live": 5, "cells": 4, "lean": 4, "plain": 4, "record": 2}
_RECORDED_ROLLOUTS = 3
_DUMPS = "record/rollout_data/[0-9]*.pt"
#: The steps whose input is the recording.
_REPLAYING_STEPS = (3, 4)
#: Two gradient norms may differ by this fraction through rounding, because cells pack different micro-batches.
_NORM_TOLERANCE = 0.02
#: A logprob difference may be this multiple of the one that it is compared with. Below the floor, any ratio is rounding.
_LOGPROB_FACTOR, _LOGPROB_FLOOR = 2.0, 1e-3
_SERVER_VERSIONS = re.compile(r"(?m)^ok +servers +((?:(?:megatron-rollout|torch|megatron-core) \d[\w.+]*(?:, )?)+)$")
_TROUBLESHOOT = "See docs/troubleshooting.md, and report it."

#: A role, and the framework's number of one of its optimizer steps.
type _Step = tuple[str, int]


class Result(NamedTuple):
    """The result of one check: its status, what it observed, the user's next step, and a table with a header row."""

    status: str
    finding: str = ""
    next_step: str = ""
    table: Sequence[Sequence[object]] = ()


def check_installation(trial: Path) -> Result:
    """Require every finding of `doctor`, and no error. Its last one is about NCCL, or says that there is no engine."""
    text = (trial / "doctor.log").read_text(errors="replace")
    levels = Counter(line.partition(" ")[0] for line in text.splitlines())
    finding = f"{levels['ok']} ok, {levels['warning']} warnings, {levels['error']} errors"
    if levels["error"]:
        return Result(FAILED, finding, "Follow the remedies in `doctor.log`.")
    if not re.search(r"(?m)^\w+ +(NCCL|SGLang only) ", text):
        next_step = "Repeat step 1 in the framework's environment, and let it finish."
        return Result(NOT_RUN, "`doctor` has not checked both environments", next_step)
    return Result(PASSED, finding)


def check_recording(trial: Path) -> Result:
    dumps = len(list(trial.glob(_DUMPS)))
    if dumps < _RECORDED_ROLLOUTS:
        return Result(FAILED, f"{dumps} of {_RECORDED_ROLLOUTS} rollouts", "Read the end of `record.log`.")
    return Result(PASSED, f"{dumps} rollouts")


def check_speed(trial: Path) -> Result:
    """Require that our engine is the winner, and that its logprobs were checked and are within SGLang's tolerance."""
    comparison = json.loads((trial / "compare.json").read_text())
    engines, failed = comparison["engines"], comparison.get("failed_engine")
    if not engines:
        return _failed_comparison(_kind(failed), finished_rounds=0)
    tolerance = tolerance_of(engines)
    header = ("Engine", "Rollout", "Speed ratio", "95 % interval", "Logprob difference", "Decoding against prefill")
    table: list[Sequence[object]] = [header]
    labels = {}
    for number, (name, engine) in enumerate(engines.items(), 1):
        labels[name] = name if name == _kind(name) else f"{_kind(name)} (row {number})"
        interval = " to ".join(f"{bound:.2f}" for bound in engine["ratio_interval"] or ())
        interval = "" if name == comparison["baseline"] else interval
        differences = tolerance.describe(engine, PREFILL), tolerance.describe(engine, DECODING)
        table.append((labels[name], f"{engine['rollout_s']:.1f} s", f"{engine['ratio']:.2f}", interval, *differences))
    winner = labels.get(comparison["winner"], "")
    wrong = [labels[name] for name, engine in engines.items() if tolerance.exceeded_by(engine)]
    has_won = winner.startswith("megatron") and winner not in wrong  # An earlier release let a wrong engine win.
    if wrong and not has_won:
        return Result(FAILED, f"wrong logprobs in {' and '.join(wrong)}", "Keep SGLang, and report it.", table)
    if failed and not has_won:
        return _failed_comparison(labels[failed], len(comparison["groups_by_round"]))._replace(table=table)
    finding = f"{winner} is the fastest" if winner else "no winner"
    if failed:
        finding += f"; {labels[failed]} has failed"
    finding += f"; rounds: {len(comparison['groups_by_round'])}, warnings: {len(comparison['warnings'])}"
    if comparison["whole_rollout_ratio"]:
        finding += f"; whole rollouts are about {comparison['whole_rollout_ratio']:.2f} times as fast"
    if not has_won:
        return Result(FAILED, finding, "Keep SGLang, with which cells work too. `compare.json` has the details.", table)
    if not tolerance.limits:
        next_step = "Let your rollout function keep `rollout_log_probs`, and repeat steps 2 and 3."
        return Result(NOT_RUN, f"{finding}; no logprobs were checked", next_step, table)
    return Result(PASSED, finding, "Read the warnings in `compare.json`." if comparison["warnings"] else "", table)


def _kind(engine_name: str) -> str:
    """Return a fixed name for an engine, whose own may hold the user's options or a host."""
    return next((kind for kind in ("sglang", "megatron") if engine_name.split()[0] == kind), "engine")


def _failed_comparison(label: str, finished_rounds: int) -> Result:
    """Return the result of a comparison that an engine's failure has ended.

    A failure of SGLang says nothing about our engine, so the comparison then counts as not run.
    """
    finding = f"{label} has failed in round {finished_rounds + 1}"
    if label.startswith("sglang"):
        return Result(NOT_RUN, finding, "Read the `compare-*.log` files, and repeat step 3.")
    return Result(FAILED, finding, "Keep SGLang, and report it. The `compare-*.log` files have the servers' output.")


def check_gradients(trial: Path) -> Result:
    """Require that cells, without --lean-steps, train the gradients of the framework alone."""
    return _compare_norms(trial, "cells", "cells")


def check_lean_steps(trial: Path) -> Result:
    """Require that one cell with --lean-steps has omitted work, and has trained the gradients of the framework alone."""
    result = _compare_norms(trial, "lean", "`--lean-steps`")
    if result.status == FAILED:  # This run has a cell too.
        of_cells = check_gradients(trial).status if (trial / "cells.log").exists() else NOT_RUN
        if of_cells == FAILED:
            finding = "the norms differ, but they also do in cells without `--lean-steps`"
            return Result(NOT_RUN, finding, "See the check of cells.", result.table)
        if of_cells == NOT_RUN:
            return result._replace(next_step="Finish step 4, which tells whether the cell or the option is the cause.")
    if result.status != PASSED:
        return result
    if (audited := check_audit(trial, "lean")).status != PASSED:
        return audited
    rows = rollout_rows(trial / "lean")
    if not (lean := count_lean(rows)):
        next_step = "`lean.log` says what `--lean-steps` could omit, and why it keeps the rest."
        return Result(NOT_APPLICABLE, "no rollout was lean", next_step)
    return result._replace(finding=f"{lean} of {len(rows)} rollouts were lean; {result.finding}")


def _compare_norms(trial: Path, run: str, feature: str) -> Result:
    """Require the gradient norm of every step from `run` and from the plain run, and that they differ only by rounding."""
    plain, cells = _logged(trial, "plain", "grad_norm"), _logged(trial, run, "grad_norm")
    table: list[Sequence[object]] = [("Role and step", "The framework alone", f"With {feature}", "Relative difference")]
    differences = []
    for role, step in sorted(plain.keys() & cells.keys()):
        expected = plain[role, step][0]
        difference, norm = max((_relative_difference(expected, norm), norm) for norm in cells[role, step])
        differences.append(difference)
        table.append((f"{role} {step}", f"{expected:.6g}", f"{norm:.6g}", f"{difference:.1e}"))
    largest = max(differences, default=0.0)
    finding = f"the norms differ by up to {largest:.1e}, and {_NORM_TOLERANCE:g} counts as rounding"
    if largest > _NORM_TOLERANCE:
        return Result(FAILED, finding, f"Do not train with {feature}, and report it.", table)
    events = _events(trial, run)
    steps = _committed_steps(events) | plain.keys() | cells.keys()
    if not (differences and len(differences) == len(steps) and _has_finished(events)):
        finding = f"steps with a norm: {len(plain)} in the framework alone, and {len(cells)} with {feature}"
        next_step = f"Read the ends of `plain.log` and `{run}.log`, and repeat step 4 until both runs finish."
        return Result(NOT_RUN, finding, next_step, table)
    if not any(norms[0] for norms in plain.values()):
        return Result(NOT_RUN, "all gradients are zero", "Record prompts whose answers get different rewards.", table)
    return Result(PASSED, finding, table=table)


def check_kill(trial: Path) -> Result:
    """Require a trainer cell's death, its replacement's heal, and a later step that it commits with another cell."""
    events = _events(trial, "cells")
    if _trainer_cells(events) == 1 and _trainer_cells(_events(trial, "live")) <= 1:
        return Result(NOT_APPLICABLE, "the trial has one cell, whose death would restart the run from its checkpoint")
    repeat = "Repeat step 4 with two cells, `--inject-fault` and `--on-cell-failure wait`."
    death = next(iter(trainer_deaths(events)), None)
    if death is None:
        return Result(NOT_RUN, "no cell has died", repeat)
    later = [event for event in events if event.seq > death.seq]
    if not any(event.kind == "committed" for event in later):
        return Result(FAILED, "no step was committed after the kill", "Read the end of `cells.log`.")
    heal, commits = replacement_after(death, events)
    if heal is not None and commits:
        return Result(PASSED, f"the replacement healed {heal.time - death.time:.1f} s after the kill, and trained")
    if any(event.kind in ("heal_failed", "cell_dead") for event in later):
        return Result(FAILED, "the replacement has not trained, after a further failure", _TROUBLESHOOT)
    return Result(NOT_RUN, "the run went on, but the replacement has not trained with the other cell", repeat)


def check_audit(trial: Path, run: str) -> Result:
    """Require one finished launch with a clean audit. Only the kill of step 4 may have caused a death."""
    events = _events(trial, run)
    repeat = f"Read `{run}.log`, and repeat step {_RUNS[run]}."
    if not events:
        return Result(NOT_RUN, "the run has not started", f"{repeat} If two cells do not fit, take one.")
    report = audit(events)
    deaths = [event for event in events if event.kind in DEATHS]
    kills = report.counts.get("fault_injected", 0) if run == "cells" else 0
    if len(deaths) > kills:
        causes = describe_deaths(deaths)
        return Result(FAILED, f"deaths: {len(deaths)}, of which {kills} were planned; {causes}", _TROUBLESHOOT)
    if not report.finished:
        return Result(FAILED, "the run has not finished", f"Wait for it, or read the end of `{run}.log`.")
    if report.problems:
        next_step = f"`megatron-rollout audit $TRIAL/{run}` lists them. Report them."
        return Result(FAILED, f"problems: {len(report.problems)}", next_step)
    steps, samples = report.counts.get("committed", 0), report.counts.get("samples committed", 0)
    if (launches := report.counts["run_started"]) > 1 or not steps:
        return Result(NOT_RUN, f"the run was resumed, or has not trained; launches: {launches}, steps: {steps}", repeat)
    return Result(PASSED, f"clean; steps: {steps}, samples: {samples}, deaths: {len(deaths)}")


def check_logprobs(trial: Path) -> Result:
    """Require SGLang's mismatch in the first step, and the live run's in every step. It must start low and stay low."""
    metric = "train_rollout_logprob_abs_diff"
    sglang = _logged(trial, "plain", metric)
    live = _logged(trial, "live", metric + OF_TRAINED) | _logged(trial, "live", metric)
    events = _events(trial, "live")
    steps = sorted(step for step in _committed_steps(events, with_samples=True) if step[0] == "actor")
    repeat = "Read the ends of `plain.log` and `live.log`, and repeat the run that lacks steps."
    if not (steps and steps[0] in sglang and steps[0] in live and math.isfinite(sglang[steps[0]][0])):
        finding = "a run has no logprob difference for its first step"
        return Result(NOT_RUN, finding, f"{repeat} Some options turn this metric off.")
    baseline, first = sglang[steps[0]][0], live[steps[0]][0]
    values = [value for of_step in live.values() for value in of_step]
    largest = math.nan if any(map(math.isnan, values)) else max(values)
    finding = f"the mean difference is {baseline:.2g} for SGLang, and {first:.2g} in the live run, "
    finding += f"or {largest:.2g} in its worst step"
    for value, reference in ((first, baseline), (largest, first)):
        if not value <= max(_LOGPROB_FLOOR, _LOGPROB_FACTOR * reference):  # Also catches NaN.
            return Result(FAILED, finding, _TROUBLESHOOT)
    if not (live.keys() >= set(steps) and _has_finished(events)):
        return Result(NOT_RUN, f"the live run is unfinished, or has logged {len(live)} of {len(steps)} steps", repeat)
    if largest == 0 and TRUE_ON_POLICY not in facts_of(trial / "live").get("layout", ()):
        next_step = "Repeat steps 4 and 5 without `--use-rollout-logprobs`, with which Miles always logs 0."
        return Result(NOT_RUN, "the difference is exactly 0 in every step", next_step)
    return Result(PASSED, finding)


def _events(trial: Path, run: str) -> list[Event]:
    """Return a run's events. A run that the launcher has rejected has none."""
    path = trial / run / "events.jsonl"
    return read_events(path) if path.exists() else []


def _has_finished(events: Sequence[Event]) -> bool:
    return bool(events) and events[-1].kind == "run_finished"


def _trainer_cells(events: Sequence[Event]) -> int:
    return next((int(event["trainer_cells"]) for event in events if event.kind == "run_started"), 0)


def _committed_steps(events: Sequence[Event], *, with_samples: bool = False) -> set[_Step]:
    """Return a run's committed steps, with the numbers under which the frameworks log them.

    `with_samples` leaves out the steps whose samples were all skipped, which log no means.
    """
    indices: dict[tuple[str, int], dict[int, bool]] = defaultdict(dict)
    for event in events:
        if event.kind == "committed":
            is_empty = event.get("skipped") and not event["samples"]
            indices[event["role"], event["rollout_id"]][event["step_index"]] = not (with_samples and is_empty)
    steps: set[_Step] = set()
    for (role, rollout), of_rollout in indices.items():
        steps.update((role, rollout * len(of_rollout) + index) for index, counts in of_rollout.items() if counts)
    return steps


def _logged(trial: Path, run: str, metric: str) -> dict[_Step, list[float]]:
    """Return the values of a `train/` metric by step. Each cell logs one.

    They come from the ranks' own files. A run of an earlier release has only its output, in which lines may be missing.
    """
    values = defaultdict(list)
    for path in sorted((trial / run / STEPS_FOLDER).glob("*.log")) or [trial / f"{run}.log"]:
        with path.open(errors="replace") as lines:
            for line in lines:
                numbers = metrics_in(line)
                for role, name in (("actor", f"train/{metric}"), ("critic", f"train/critic-{metric}")):
                    if name in numbers and "train/step" in numbers:
                        values[role, int(numbers["train/step"])].append(numbers[name])
    return dict(values)


def _relative_difference(expected: float, value: float) -> float:
    if not (math.isfinite(expected) and math.isfinite(value)):
        return math.inf
    return abs(value - expected) / (max(abs(expected), abs(value)) or 1.0)


#: Each check's title and function, and the files that it needs, each with the step of the trial that writes it.
CHECKS: Sequence[tuple[str, Callable[[Path], Result], dict[str, int]]] = (
    ("The installation works", check_installation, {"doctor.log": 1}),
    ("Rollouts are recorded", check_recording, {"record.log": 2}),
    ("The engine is faster than SGLang", check_speed, {"compare.json": 3}),
    ("Lean steps have the same gradients", check_lean_steps, {"plain.log": 4, "lean.log": 4}),
    ("Cells have the same gradients", check_gradients, {"plain.log": 4, "cells.log": 4}),
    ("The run survives a killed cell", check_kill, {"cells.log": 4}),
    ("Audit of the run with cells", partial(check_audit, run="cells"), {"cells.log": 4}),
    ("Audit of the live run", partial(check_audit, run="live"), {"live.log": 5}),
    ("Logprobs stay close to the trainer's", check_logprobs, {"plain.log": 4, "live.log": 5}),
)


def _run_check(trial: Path, check: Callable[[Path], Result], inputs: dict[str, int]) -> Result:
    if missing := sorted({step for name, step in inputs.items() if not (trial / name).exists()}):
        return Result(NOT_RUN, next_step=f"Run step {' and step '.join(map(str, missing))}.")
    recorded_at = max((dump.stat().st_mtime for dump in trial.glob(_DUMPS)), default=0.0)
    for name, step in inputs.items():
        if step in _REPLAYING_STEPS and (trial / name).stat().st_mtime < recorded_at:
            return Result(NOT_RUN, f"`{name}` is older than the recording", f"Repeat step {step}.")
    recorded_model = facts_of(trial / "record").get("model")
    for run, step in _RUNS.items():
        model = facts_of(trial / run).get("model")
        if f"{run}.log" in inputs and model and recorded_model and model != recorded_model:
            finding = f"the run `{run}` has another model than the recording"
            return Result(NOT_RUN, finding, f"Repeat step {step}, or steps 2 and 3, with the same model.")
    try:
        return check(trial)
    except UNREADABLE as error:
        print(f"warning: {error!r}", file=sys.stderr)  # It may hold a path, so it stays off the page.
        return Result(FAILED, f"a file cannot be read ({type(error).__name__})", f"Repeat step {max(inputs.values())}.")


def _setup(trial: Path) -> Iterator[str]:
    """Yield the lines about the setup, and about the live run's lean steps."""
    setups = (describe_setup(trial / run, f"Layout of the run `{run}`") for run in _RUNS)
    yield from next(
        filter(None, setups), [f"- No run has recorded its setup yet. This is megatron-rollout {__version__}."]
    )
    with suppress(*UNREADABLE):
        if rows := rollout_rows(trial / "live"):
            yield f"- Lean steps in the run `live`: {describe_lean_steps(rows)}"
    with suppress(OSError):
        if servers := _SERVER_VERSIONS.search((trial / "doctor.log").read_text(errors="replace")):
            yield f"- Versions of the servers: {servers[1]}"


def page(trial: Path) -> str:
    """Return the report on the trial in this directory."""
    results = {title: _run_check(trial, check, inputs) for title, check, inputs in CHECKS}
    rows = [(title, result.status, result.finding, result.next_step) for title, result in results.items()]
    lines = ["# Trial of megatron-rollout", "", *_setup(trial), ""]
    lines += markdown_table([("Check", "Result", "Finding", "Next step"), *rows])
    if all(result.status in (PASSED, NOT_APPLICABLE) for result in results.values()):
        lines += ["", "All checks have passed. Next, change your real script as docs/run.md says."]
    for title, result in results.items():
        if len(result.table) > 1:
            lines += ["", f'## Figures for "{title}"', "", *markdown_table(result.table)]
    return "\n".join(lines)


def main(argv: Sequence[str] | None = None) -> int:
    """Print the report. Return 0 even if checks have failed, or 2 if the directory holds no trial or readable run."""
    parser = argparse.ArgumentParser(prog="megatron-rollout report", description=__doc__)
    parser.add_argument("directory", type=Path, help="$TRIAL of docs/trial.md, or the directory of a run with cells")
    directory = parser.parse_args(argv).directory
    if os.path.exists(directory / "events.jsonl"):
        try:
            print(run_page(directory))
        except UNREADABLE as error:
            return reject(ValueError(f"the run in {directory} cannot be read: {error}"))
    elif any(os.path.exists(directory / name) for _, _, inputs in CHECKS for name in inputs):
        print(page(directory))
    else:
        problem = f"{directory} has no file of a trial, such as record.log, and no events.jsonl"
        return reject(ValueError(f"{problem}; give $TRIAL of docs/trial.md, or the directory of a run with cells"))
    return 0
