"""Print a row for each run: its state, its progress, its rewards, and the options in which the runs differ.

For one run, the exit status is 0 if it has finished, 75 if it was stopped, 3 while it is live, and 1 if it has failed or
was killed. For several runs it is 0. It is 2 if a directory holds no readable run.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import shlex
import signal
import sys
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from trainer_hooks.events.metrics_file import MetricsReader, is_evaluation, standing_rollouts
from trainer_hooks.events.run_reader import RunReader
from trainer_hooks.events.run_state import State
from trainer_hooks.failures import reject
from trainer_hooks.runs.launch_record import read_launches

_EXIT_STATUSES = {"finished": 0, "stopped": os.EX_TEMPFAIL}
_LIVE, _FAILED = 3, 1
_REWARDS = 3
#: The table has this many of a run's options, and this many characters of its reason. --json has all.
_SHOWN_OPTIONS, _SHOWN_CHARACTERS = 6, 160
#: The runs are often read on a login node that others share.
_MOST_PROCESSES = 8
#: A read of a mount that hangs never returns. The longest runs take seconds.
_READ_S = 120


@dataclass
class Status:
    """What --json prints about a run. docs/reference/events.md describes the fields."""

    directory: str
    state: str
    reason: str
    exit_status: int
    rollouts_done: int
    rollouts_planned: int | None
    checkpoint: int | None
    rewards: list[float]
    held_out_rewards: dict[str, float]
    goodput: float | None
    options: dict[str, str] | None


def read_status(run: Path) -> Status:
    """Return the status of a run, with all options of its newest launch. Raises OSError or ValueError."""
    reader = RunReader(run)
    deque(reader.read(), maxlen=0)
    if (state := reader.state(time.time())) is None:
        raise ValueError("its event log is empty")
    account = reader.account(state)
    rows = MetricsReader(run).read()
    held_out = reader.progress.held_out_rewards()
    for row in filter(is_evaluation, rows):
        if row["rollout_id"] <= state.rollouts:  # The built-in trainer's evaluation precedes its rollout.
            held_out = {"reward": row["eval/reward"]}
    rewards = [row.get("rollout/reward") for row in standing_rollouts(rows) if row["rollout_id"] < state.rollouts]
    options = None
    for launch in read_launches(run)[-1:]:
        options = launch.options | ({"data": str(launch.data["content"])[:12]} if "content" in launch.data else {})
    return Status(
        directory=str(run),
        state="restarting" if state.name == "starting" and state.cause else state.name,
        reason=_reason(state),
        exit_status=_LIVE if state.is_under_way or state.is_alive else _EXIT_STATUSES.get(state.name, _FAILED),
        rollouts_done=state.rollouts,
        rollouts_planned=reader.progress.planned,
        checkpoint=account.unsaved.start - 1 if account.unsaved.start else None,
        rewards=[reward for reward in rewards if reward is not None][-_REWARDS:],
        held_out_rewards=held_out,
        goodput=account.goodput if account.elapsed_s else None,
        options=options,
    )


def _reason(state: State) -> str:
    if state.name != "silent":
        return state.cause
    if state.cause:
        return f"no launch has followed its restart after {state.cause}"
    if state.is_alive:
        return "its driver is alive, but has logged nothing for unusually long"
    return "its driver was killed, or has lost its node or this disk" if state.is_killed else "it has logged no end"


def keep_differences(statuses: Sequence[Status]) -> None:
    """Drop each option that has the same value in all runs that have it."""
    values: dict[str, set[str]] = {}
    for status in statuses:
        for flag, value in (status.options or {}).items():
            values.setdefault(flag, set()).add(value)
    for status in statuses:
        if status.options is not None:
            status.options = {flag: value for flag, value in status.options.items() if len(values[flag]) > 1}


def _cells(status: Status) -> dict[str, str]:
    options = [f"{flag}={shlex.quote(value)}" for flag, value in (status.options or {}).items()]
    if len(options) > _SHOWN_OPTIONS:
        options[_SHOWN_OPTIONS:] = [f"and {len(options) - _SHOWN_OPTIONS} more"]
    reason = " ".join(status.reason.split())
    return {
        "RUN": status.directory,
        "STATE": status.state,
        "ROLLOUTS": f"{status.rollouts_done}/{'?' if status.rollouts_planned is None else status.rollouts_planned}",
        "CHECKPOINT": "none" if status.checkpoint is None else str(status.checkpoint),
        "LAST REWARDS": " ".join(f"{reward:.3g}" for reward in status.rewards),
        "HELD OUT": " ".join(f"{dataset}={reward:.3g}" for dataset, reward in status.held_out_rewards.items()),
        "GOODPUT": "" if status.goodput is None else f"{status.goodput:.1%}",
        "DIFFERING OPTIONS": " ".join(options),
        "REASON": reason if len(reason) <= _SHOWN_CHARACTERS else reason[:_SHOWN_CHARACTERS] + "...",
    }


def table(statuses: Sequence[Status]) -> list[str]:
    """Return a header and one line for each run, without the columns that are empty."""
    rows = list(map(_cells, statuses))
    columns = [[title, *(row[title] or "-" for row in rows)] for title in rows[0] if any(row[title] for row in rows)]
    widths = [max(map(len, column)) for column in columns]
    return ["  ".join(map(str.ljust, line, widths)).rstrip() for line in zip(*columns, strict=True)]


def main(argv: Sequence[str] | None = None) -> int:
    """Print the status of the runs that the command line names, and return the exit status."""
    parser = argparse.ArgumentParser(prog="megatron-rollout status", description=__doc__)
    parser.add_argument("runs", type=Path, nargs="+", metavar="DIR", help="a run's --run-dir or --output-dir")
    parser.add_argument("--json", action="store_true", help="print a list with an object for each run")
    options = parser.parse_args(argv)
    statuses, exit_status = [], 0
    processes = min(len(options.runs), os.cpu_count() or 1, _MOST_PROCESSES)
    with multiprocessing.get_context("fork").Pool(processes, gc.disable) as pool:
        for run, reading in [(run, pool.apply_async(read_status, [run])) for run in options.runs]:
            try:
                statuses.append(reading.get(_READ_S))
            except multiprocessing.TimeoutError:
                exit_status = reject(ValueError(f"the run in {run} was not read within {_READ_S} s; check its storage"))
            except (FileNotFoundError, NotADirectoryError):
                remedy = "give the --run-dir or --output-dir of a run that has begun to load its model"
                exit_status = reject(ValueError(f"{run} has no events.jsonl; {remedy}"))
            except (OSError, ValueError) as error:
                exit_status = reject(ValueError(f"the run in {run} cannot be read: {error}"))
    keep_differences(statuses)
    if options.json:
        print(json.dumps(list(map(asdict, statuses)), indent=2))
    elif statuses:  # A cause may quote a file name that is not UTF-8.
        print("\n".join(table(statuses)).encode(errors="backslashreplace").decode())
    return exit_status or (statuses[0].exit_status if len(options.runs) == 1 else 0)


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit quietly when piped into `head`.
    sys.exit(main())
