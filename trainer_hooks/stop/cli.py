"""Ask a run to save what it has trained and to end, and wait for that.

A rollout that is being trained is finished first. One that is being generated is dropped, and the resume generates it
again. The exit status is 0 if the run has ended without losing a trained rollout, or had already ended.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.events.log import Event
from trainer_hooks.failures import reject
from trainer_hooks.stop import ACCEPTED, REQUEST
from trainer_hooks.stop.ending import Ending, is_end, last_turn

_POLL_S = 0.2
#: How long a launch may take to accept a request: after the log's end event, while it restarts, and otherwise. A
#: launch that is still starting has logged nothing.
_ANSWER_AFTER_END_S, _ANSWER_IN_RESTART_S, _ANSWER_S = 5.0, 300.0, 30.0
#: A launch that has not touched its accepted request for this long is dead. NFS caches a file's times for a minute.
_SILENT_S = 90.0


def main(argv: Sequence[str] | None = None) -> int:
    """Stop the run that the command line names, print how it has ended, and return the exit status."""
    parser = argparse.ArgumentParser(prog="megatron-rollout stop", description=__doc__)
    parser.add_argument("directory", type=Path, help="the run's --run-dir or --output-dir")
    parser.add_argument("--timeout", type=float, default=7200.0, help="seconds to wait for the end (default: 7200)")
    options = parser.parse_args(argv)
    if not options.timeout >= 0:
        return reject(ValueError(f"--timeout must be a number of seconds >= 0, got {options.timeout}"))
    try:
        is_intact, message = stop(options.directory, options.timeout)
    except OSError as error:
        return reject(ValueError(f"{options.directory}: {error.strerror}; give a run's directory that you may write"))
    print(message, file=sys.stdout if is_intact else sys.stderr)
    return 0 if is_intact else 1


def stop(directory: Path, timeout_s: float) -> tuple[bool, str]:
    """Request a stop and wait. Return whether the run has ended with all its training saved, and a message."""
    log = directory / "events.jsonl"
    log_bytes = log.stat().st_size if log.exists() else 0
    request = directory / f"{REQUEST}-{uuid.uuid4().hex[:12]}"
    request.touch()  # Reading a long log takes seconds, which a scheduler may not grant.
    before = last_turn(directory, log_bytes)
    is_accepted = _await_answer(request, min(_answer_timeout(before), max(timeout_s, _ANSWER_AFTER_END_S)))
    if is_accepted:
        print(f"The run in {directory} finishes any training that it has begun, and saves.", file=sys.stderr)
        if not _await_end(directory, timeout_s):
            return False, f"The launch has not ended within {timeout_s:g} s, and goes on stopping."
    now = last_turn(directory)
    if now is not None and is_end(now) and now != before:
        return not now.get("unsaved"), _describe(now)
    if is_accepted and (now is None or is_end(now)):
        return True, "The launch was stopped in its start, and has trained nothing."
    if is_accepted:
        return False, "The launch has died before it could log its end. Its last complete checkpoint remains."
    if now is not None and is_end(now):
        return True, f"No launch is running in {directory}, unless one is still starting. {_describe(now)}"
    return False, f"No launch in {directory} has answered. It has died, or has not read its options yet."


def _await_answer(request: Path, timeout_s: float) -> bool:
    """Return whether a launch has accepted the request in time. Otherwise withdraw it."""
    try:
        try:
            wait_until(lambda: os.utime(request), timeout_s, _POLL_S)
        finally:
            request.unlink()
    except FileNotFoundError:  # The launch has renamed it.
        return True
    return False


def _await_end(directory: Path, timeout_s: float) -> bool:
    """Return whether the launch has ended in time, by deleting its accepted request or by no longer touching it."""
    heard_at: dict[int, float] = {}

    def has_ended() -> bool:
        with contextlib.suppress(FileNotFoundError):
            if ACCEPTED in os.listdir(directory):  # Unlike a lookup, this is current on NFS.
                touched = (directory / ACCEPTED).stat().st_mtime_ns
                return time.monotonic() - heard_at.setdefault(touched, time.monotonic()) > _SILENT_S
        return True

    return wait_until(has_ended, timeout_s, _POLL_S)


def _answer_timeout(turn: Event | None) -> float:
    if turn is None or turn.kind == "run_started":
        return _ANSWER_S
    return _ANSWER_AFTER_END_S if is_end(turn) else _ANSWER_IN_RESTART_S


def _describe(end: Event) -> str:
    return "The run has finished." if end.kind == "run_finished" else Ending(**end.fields).describe()
