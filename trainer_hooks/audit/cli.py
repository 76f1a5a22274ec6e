"""Verify from a run's event log that no sample was lost or trained twice and that no cell diverged."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from trainer_hooks.audit.report import audit
from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.ledger import plural
from trainer_hooks.events.log import LogCorrupt, iter_events


def main(argv: Sequence[str] | None = None) -> int:
    """Audit the log that the command line names, print the result and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.audit", description=__doc__)
    parser.add_argument("log", help="a run's --run-dir or --output-dir, or its event log")
    parser.add_argument("--unfinished", action="store_true", help="accept a running, failed or killed run")
    parser.add_argument("--shrinks", type=int, help="require that exactly this many cells left a quorum")
    parser.add_argument("--heals", type=int, help="require that exactly this many cells were healed by a peer")
    options = parser.parse_args(argv)
    if os.path.isdir(options.log):
        options.log = os.path.join(options.log, "events.jsonl")
    try:
        events = iter_events(options.log)
        report = audit(events, unfinished=options.unfinished, shrinks=options.shrinks, heals=options.heals)
        with open(options.log, "rb") as file:
            file.seek(max(0, os.path.getsize(options.log) - 1))
            torn = file.read(1) not in (b"", b"\n")
    except UnsupportedFormat as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except LogCorrupt as damage:
        print(f"DAMAGED  {damage}")
        return 1
    except OSError as cause:
        print(f"{options.log}: {cause.strerror or cause}", file=sys.stderr)
        return 2
    for problem in report.problems:
        print(f"PROBLEM  {problem}")
    if not (report.finished or options.unfinished) and report.counts.get("run_started"):
        print(
            "note: the run has not finished. If it is still running, has failed or was killed, audit it with --unfinished"
        )
    for note in report.notes:
        print(f"note: {note}")
    if torn:
        print("note: the last line was cut off while it was written, and was ignored")
    counts = {name: f"{name}={count}" for name, count in report.counts.items()}
    if skipped := counts.pop("samples skipped", None):
        counts["samples committed"] += f" (including {skipped})"
    print("  ".join(counts.values()))
    print(f"{options.log}: {plural(len(report.problems), 'problem') if report.problems else 'clean'}")
    return int(bool(report.problems))
