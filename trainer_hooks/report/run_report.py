"""Describe one run from its --output-dir, for `megatron-rollout report`.

The text is meant to be published, so it takes only numbers, versions and fixed names from the run's files.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from statistics import fmean
from typing import Any

from megatron_rollout import __version__
from trainer_hooks.audit.report import Auditor
from trainer_hooks.cells.supervision.health import DeathKind
from trainer_hooks.events.account import PARTS, Account
from trainer_hooks.events.log import Event
from trainer_hooks.events.metrics_file import MetricsReader, Row, standing_rollouts
from trainer_hooks.events.run_reader import RunReader
from trainer_hooks.events.run_state import State
from trainer_hooks.runs.launch_record import FACTS_FILE
from trainer_hooks.samples.zero_advantages import HAS_OMITTED, OF_TRAINED, SAVED_RATIO, SAVED_TIME, SHARE
from trainer_hooks.view.verdict import verdict_of

UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError)
DEATHS = ("cell_dead", "manager_dead")
#: The cause of a server's death is free text. The page shows only these phrases of it, which Troubleshoot explains.
SERVER_CAUSES = (
    "its server has exited",
    "it has answered no request for",
    "it has generated nothing for",
    "it failed the framework's health check",
    "it holds weight version",
    "its GPUs were lost or excluded",
    "it did not answer within",
    "failed in a weight update",
    "it did not start within",
    "it hangs while it copies weights",
    "it hangs while it moves its GPU memory",
)
_SYMPTOMS = (
    "NonFiniteLogits",
    "out of memory",
    "CUDA error",
    "ActorDiedError",
    "SIGKILL",
    "SIGSEGV",
    "SIGABRT",
    "SIGBUS",
)
_PHRASES = (*SERVER_CAUSES, *_SYMPTOMS)
#: The classes of errors, the signals and the requests that end a launch.
_NAMES_IN_CAUSE = re.compile(
    r"^[A-Z][A-Za-z]+(?=: |$)|\b[A-Z][A-Za-z]*Error\b|\bSIG(?:TERM|INT|HUP)\b|Ctrl-C|megatron-rollout stop"
)
#: The metrics whose course the page shows, with their titles.
_CURVES = {
    "rollout/reward": "Reward",
    "train/train_rollout_logprob_abs_diff": "Logprob difference",
    SHARE: "Fraction of tokens without an advantage",
}


def facts_of(run: Path) -> dict[str, Any]:
    """Return what a run has recorded about its setup, or {} if that cannot be read."""
    with suppress(*UNREADABLE):
        return dict(json.loads((run / FACTS_FILE).read_text()))
    return {}


def describe_setup(run: Path, layout_title: str = "Layout") -> list[str]:
    """Return the lines about the versions, the GPUs, the model and the layout, or none if the run lacks them."""
    facts = facts_of(run)
    try:
        gpus = "; ".join(f"{count} x {gpu}" for gpu, count in Counter(facts["gpus"]).items())
        model, layout = (", ".join(f"{k} {v}" for k, v in facts[part].items()) for part in ("model", "layout"))
        versions = ", ".join(facts["versions"])
    except UNREADABLE:
        return []
    return [
        f"- Versions: {versions}",
        f"- GPUs of the driver's node: {gpus or 'none'}",
        f"- Model: {model or 'unknown'}",
        f"- {layout_title}: {layout}",
    ]


def describe_deaths(deaths: Sequence[Event]) -> str:
    """Return who has died how often, and why."""
    return "; ".join(f"{count} x {cause}" for cause, count in Counter(map(_shared_cause, deaths)).items())


def _shared_cause(death: Event) -> str:
    """Return who has died and why, in fixed names only."""
    who = {"trainer": "trainer cell", "rollout": "server"}.get(death.get("side"), "rollout manager")
    text = f"{death['cause']} {death.get('detail', '')}"
    names = [kind.value for kind in DeathKind if kind.value == death["cause"]]
    names += [f'"{phrase}"' for phrase in _PHRASES if phrase in text]
    return f"{who} ({', '.join(names) or 'another cause'})"


def rollout_rows(run: Path) -> list[Row]:
    """Return the line of `metrics.jsonl` for each trained rollout that a later line has not superseded."""
    return standing_rollouts(MetricsReader(run).read())


def count_lean(rows: Sequence[Row]) -> int:
    """Return in how many rollouts --lean-steps has omitted work. In release 0.5.0, only renamed means show that."""
    return sum(bool(row.get(HAS_OMITTED)) or any(name.endswith(OF_TRAINED) for name in row) for row in rows)


def describe_lean_steps(rows: Sequence[Row]) -> str:
    """Return how many rollouts were lean, and the latest estimate of what they have saved."""
    if not (lean := count_lean(rows)):
        return "no rollout was lean"
    if not any(HAS_OMITTED in row for row in rows):  # --skip-zero-advantages renames its means too.
        return f"{lean} of {len(rows)} rollouts omitted samples"
    text = f"{lean} of {len(rows)} rollouts were lean"
    if not (latest := next((row for row in reversed(rows) if SAVED_TIME in row), None)):
        return f"{text}; the saving is known after 11 rollouts of one launch"
    text += f"; the launch of rollout {latest['rollout_id']:.0f} had saved about {latest[SAVED_TIME]:z.1f} s by then"
    return text + (f", and ran {1 + latest[SAVED_RATIO]:.2f} times as fast" if SAVED_RATIO in latest else "")


def markdown_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Return the lines of a table whose first row is its header."""
    return [f"| {' | '.join(map(str, row))} |" for row in (rows[0], ["---"] * len(rows[0]), *rows[1:])]


def _describe_state(state: State, unsaved: range) -> str:
    """Return the state with the fixed names in its cause. The whole cause may hold anything, so it goes to stderr."""
    text: str = state.name
    if state.name == "silent":
        text += f" since {datetime.fromtimestamp(state.since, UTC):%Y-%m-%d %H:%M:%S} UTC"
    if state.cause:
        print(f"note: the page omits the text of the cause, which is: {state.cause}", file=sys.stderr)
        names = _NAMES_IN_CAUSE.findall(state.cause) + [phrase for phrase in _PHRASES if phrase in state.cause]
        cause = ", ".join(dict.fromkeys(names)) or "another cause"
        text += f" ({cause})" if state.name in ("stopped", "failed") else f" (restarting after {cause})"
    if unsaved and (state.unsaved or state.is_killed or (state.cause and state.name != "stopped")):
        saved = f"saved up to rollout {unsaved.start - 1}" if unsaved.start else "saved nothing"
        lost = f"rollouts {unsaved[0]} to {unsaved[-1]}" if len(unsaved) > 1 else f"rollout {unsaved[0]}"
        return f"{text}, {saved}, and lost its training of {lost}"
    saved_up_to = unsaved.start - 1 if state.is_killed and unsaved.start else state.saved
    return text if saved_up_to is None else f"{text}, and saved up to rollout {saved_up_to}"


def _describe_goodput(account: Account) -> str:
    costs = account.costs().values()
    parts = {name: sum(cost.get(part, 0.0) for cost in costs) for part, name in PARTS.items()}
    listed = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in parts.items() if seconds >= 0.05)
    text = f"{account.goodput:.1%}; failures cost {account.lost_s:z.1f} s of {account.elapsed_s:.1f} s"
    return f"{text} ({listed})" if listed else text


def _findings(run: Path) -> Iterator[tuple[str, str]]:
    deaths: list[Event] = []
    reader, auditor = RunReader(run), Auditor()
    for read in reader.read():  # A long run's log need not fit in memory.
        event = read if isinstance(read, Event) else reader.log.decode(read)
        if event.kind in DEATHS:
            deaths.append(event)
        auditor.see(event)
    if (state := reader.state(time.time())) is None:
        raise ValueError("events.jsonl has no event")
    account = reader.account(state)
    metrics = MetricsReader(run)
    rows = standing_rollouts(metrics.read())
    if auditor.counts["restored"]:  # The file keeps the rollouts that were rolled back until they are trained again.
        rows = [row for row in rows if row["rollout_id"] < state.rollouts]
    launches = auditor.counts["run_started"]
    yield "Progress", f"{_describe_state(state, account.unsaved)}; launches: {launches}, rollouts: {state.rollouts}"
    verdict = verdict_of(auditor, reader.log.count, is_under_way=state.is_under_way)
    problems = f"**problems: {verdict.problems}**; `megatron-rollout audit` lists them"
    yield "Audit", problems if verdict.problems else "clean"
    for note in verdict.notes:
        yield "Note of the audit", note
    yield "Samples", f"{verdict.samples}, of which {verdict.skipped} were omitted"
    if metrics.broken_lines:
        yield "Metrics", f"**damaged lines: {len(metrics.broken_lines)}**; the figures below lack them"
    yield "Deaths", describe_deaths(deaths) or "none"
    if account.elapsed_s:
        yield "Goodput", _describe_goodput(account)
    yield "Lean steps", describe_lean_steps(rows)
    for name, title in _CURVES.items():
        if values := [row[key] for row in rows for key in (name, name + OF_TRAINED) if row.get(key) is not None]:
            yield title, f"{values[0]:.3g} at first, {values[-1]:.3g} at last, and {fmean(values):.3g} on average"


def run_page(run: Path) -> str:
    """Return the report on the run in this directory. Raises one of `UNREADABLE` if its files are damaged."""
    setup = describe_setup(run) or [f"- The run has not recorded its setup. This is megatron-rollout {__version__}."]
    table = markdown_table([("Subject", "Finding"), *_findings(run)])
    return "\n".join(["# A run with megatron-rollout", "", *setup, "", *table])
