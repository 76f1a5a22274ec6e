"""The append-only event log of a run: one JSON object per line, chained by checksums.

    {"sum":"<32 hex>","seq":17,"time":1722.25,"kind":"decision",…}

`sum` is the BLAKE2b-128 hash of the previous line's sum and the rest of this line, so an edited, moved, repeated or
removed line breaks the chain. The chain detects damage. It is not a signature.

Each line is written before `append` returns, so it survives a crash of the driver. Durable kinds are also fsynced, so
they and all earlier events survive a crash of the machine. A crash can leave a torn last line, which readers ignore.
While the disk fails, a run keeps its events in memory instead (`EventLog(outlast_failures=True)`).
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import logging
import math
import os
import re
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from types import MappingProxyType
from typing import Any

from trainer_hooks.compat.stored_runs import migrate_event
from trainer_hooks.formats import EVENT_LOG_FORMAT, check_format

__all__ = ["KINDS", "Event", "EventError", "EventLog", "LogCorrupt", "LogInUse", "iter_events", "read_events"]

logger = logging.getLogger(__name__)

SIDES = ("trainer", "rollout")
DECISIONS = ("commit", "discard")
SAMPLES = "a list of sample ids"

_STEP: dict[str, Any] = {"role": str, "rollout_id": int, "step_index": int}
_ATTEMPT: dict[str, Any] = {**_STEP, "quorum_id": int, "attempt": int}
_CELL: dict[str, Any] = {"side": SIDES, "cell": int, "incarnation": int}
#: In a run with a critic, `role` says which train group the cell belongs to.
_ROLE: dict[str, Any] = {"role": str}


@dataclass(frozen=True)
class Kind:
    """The schema of one kind of event. A durable event is on disk before `EventLog.append` returns."""

    doc: str
    required: Mapping[str, Any]
    optional: Mapping[str, Any] = MappingProxyType({})
    durable: bool = False


KINDS: dict[str, Kind] = {
    "run_started": Kind(
        "A driver started or resumed. trainer_cells, rollout_cells: configured counts. checksums: whether cells report "
        "`weights` after each committed version and each refit (default true). colocated: trainer cell i is rollout cell i, "
        "and they die together. generates: whether samples come from rollout cells of this run (default true). "
        "model: its name, for display.",
        {"run": str, "trainer_cells": int, "rollout_cells": int},
        {"resumed": bool, "checksums": bool, "colocated": bool, "generates": bool, "model": str},
        durable=True,
    ),
    "generated": Kind("A rollout cell finished samples.", {"rollout_id": int, "cell": int, "samples": SAMPLES}),
    "accepted": Kind(
        "Samples entered the batch of a rollout. Each of `roles` must train each of them once. reward, response_length: "
        "their means.",
        {"rollout_id": int, "samples": SAMPLES, "roles": list},
        {"reward": float, "response_length": float},
    ),
    "abandoned": Kind(
        "Generated work that was not used: a request re-run elsewhere, a sample filtered out.",
        {"rollout_id": int, "samples": SAMPLES, "cause": str},
    ),
    "quorum": Kind(
        "Membership of a role's trainer cells changed. members: [[cell, incarnation], …].",
        {"role": str, "quorum_id": int, "members": list},
        durable=True,
    ),
    "attempt": Kind("An attempt was opened to these cells.", {**_ATTEMPT, "cells": list}, durable=True),
    "trained": Kind(
        "A cell finished forward and backward on its shard.", {**_ATTEMPT, "cell": int, "samples": SAMPLES}
    ),
    "decision": Kind(
        'The arbiter\'s decision; votes: [[cell, its objection], …], with "" for a vote to commit. A discarded '
        "attempt's gradients are thrown away everywhere.",
        {**_ATTEMPT, "decision": DECISIONS, "votes": list},
        durable=True,
    ),
    "committed": Kind(
        "The step of these samples was applied by at least one live cell. version: of the weights after it. gradient: "
        "its sketch (see `faults.sketch`).",
        {**_ATTEMPT, "samples": SAMPLES},
        {"version": int, "loss": float, "gradient": list},
        durable=True,
    ),
    "weights": Kind(
        "Checksum over the whole model, independent of its layout, as one cell holds it at `version`; model: the role "
        "that trains it. Cells of either side that report the same model and version must agree.",
        {"side": SIDES, "cell": int, "model": str, "version": int, "checksum": str},
    ),
    "refit": Kind(
        "One pair's refit ended. ok: the rollout cell holds `version` and serves it.",
        {"version": int, "trainer_cell": int, "rollout_cell": int, "ok": bool},
        {"seconds": float, "bytes": int, "cause": str},
    ),
    "weight_versions": Kind(
        "The weight versions of a rollout's samples were checked. The run allows `oldest` to `newest` (null: any later "
        "one). trained, masked: the number of samples by version; the loss of masked samples is zero. ahead: with "
        "--max-rollouts-ahead, its `limit`, the rollouts `opened` in this step as [rollout, samples], the `trained` "
        "samples as [sample, first policy, last policy], and the `abandoned` ones.",
        {"rollout_id": int, "oldest": int, "newest": (int, None), "trained": dict, "masked": dict},
        {"ahead": dict},
    ),
    "cell_dead": Kind("A cell was declared dead.", {**_CELL, "cause": str}, {**_ROLE, "detail": str}, durable=True),
    "cell_restarted": Kind("A replacement process was started.", _CELL, _ROLE),
    "cell_given_up": Kind("The cell has used up its restarts.", _CELL, {**_ROLE, "cause": str}, durable=True),
    "cell_suspended": Kind("An operator suspended the cell.", _CELL, _ROLE),
    "cell_resumed": Kind(
        "An operator resumed the cell, it got spare GPUs, or it is retried. places: excluded GPUs that are used again.",
        _CELL,
        {**_ROLE, "places": list},
    ),
    "straggler": Kind(
        "A trainer cell is persistently slow. speed: its throughput as a fraction of the median.",
        {**_CELL, "gpus": str, "speed": float},
        _ROLE,
    ),
    "gpus_excluded": Kind(
        "The run no longer uses these GPUs. places: [[Ray's node ID, GPU index], …], which a restart avoids too.",
        {**_CELL, "gpus": str, "cause": str},
        {**_ROLE, "places": list},
        durable=True,
    ),
    "heal": Kind(
        "A trainer cell took its state from `source` (null: initial weights or a checkpoint) and joins the next "
        "quorum. start_seconds: startup time of its processes; seconds, bytes: of the transfer.",
        {"cell": int, "incarnation": int, "source": (int, None), "version": int},
        {**_ROLE, "side": SIDES, "start_seconds": float, "seconds": float, "bytes": int},
    ),
    "heal_failed": Kind(
        "A transfer from `source` ended without the state; another source is next.",
        {"cell": int, "incarnation": int, "source": int, "cause": str},
        {**_ROLE, "side": SIDES},
    ),
    "checkpoint": Kind(
        "A checkpoint is complete and verified.",
        {"checkpoint": str, "steps": dict, "version": int},
        {"seconds": float},
        durable=True,
    ),
    "checkpoint_failed": Kind("Writing a checkpoint failed.", {"checkpoint": str, "cause": str}),
    "restored": Kind(
        "All trainer state went back to a checkpoint (null: to the initial weights). Commits after `steps` are void; "
        "so are the accepted samples of `lost_rollouts`, which are generated again.",
        {"checkpoint": (str, None), "steps": dict, "version": int, "lost_rollouts": list},
        durable=True,
    ),
    "fault_injected": Kind(
        "A fault was injected. fault: its id. kills: whether this cell's death is the expected effect; where one "
        "fault kills several cells (a node), each gets an event with an id of its own.",
        {"fault": str, "side": (*SIDES, "driver", "node"), "cell": int, "how": str, "kills": bool},
        {**_ROLE, "moment": str},
        durable=True,
    ),
    "fault_observed": Kind("The run noticed the injected fault.", {"fault": str}, {"seconds": float}),
    "run_finished": Kind("The run ended as planned; nothing follows it.", {"rollouts": int}, durable=True),
}


class EventError(ValueError):
    """An event does not match the schema of its kind."""


class LogCorrupt(ValueError):
    """The log is damaged. The message names the file, the line and the problem."""


class LogInUse(RuntimeError):
    """Another process writes this log."""


@dataclass(frozen=True)
class Event:
    """A logged event. `event[name]` reads one of its fields.

    Attributes:
        seq: The event's position in the log, starting at 0.
        time: Seconds since the epoch.
        kind: A key of `KINDS`, which describes the fields of each kind.
        fields: The event's data, as JSON values.
    """

    seq: int
    time: float
    kind: str
    fields: Mapping[str, Any]

    def __getitem__(self, name: str) -> Any:
        return self.fields[name]

    def get(self, name: str, default: Any = None) -> Any:
        """Return the field `name`, or `default` if the event does not have it."""
        return self.fields.get(name, default)

    def __str__(self) -> str:
        return f"event {self.seq} ({self.kind})"


class EventLog:
    """A thread-safe writer. A file lock ensures that each log has only one.

    An existing log is verified and continued, after a torn last line has been removed.

    Args:
        outlast_failures: Keep the events that cannot be written, and write them with a later event or `flush`.
            Otherwise `append` raises. The file is always a prefix of the events.

    Raises:
        LogInUse: Another process is writing the log.
        LogCorrupt: The existing log is damaged.
        UnsupportedFormat: A newer release wrote the existing log.
    """

    def __init__(self, path: str | os.PathLike[str], *, outlast_failures: bool = False) -> None:
        self.path = Path(path)
        self._outlasts_failures = outlast_failures
        #: Called with each event after it is written, on the writer's thread. Listeners must not raise.
        self.listeners: list[Callable[[Event], None]] = []
        self._lock = threading.Lock()
        self._broken: BaseException | None = None
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            reader = LogReader(self.path)
            for _ in reader.read():
                pass
            self._seq, self._end, self._sum = reader.count, reader.offset, reader.checksum
            os.ftruncate(self._fd, self._end)
            _sync_directory(self.path.parent)
        except BaseException as error:
            os.close(self._fd)
            if isinstance(error, BlockingIOError):
                raise LogInUse(f"{self.path} is being written by another process") from None
            raise
        self._recovered = self._seq
        # The file is on disk up to `_synced`, and written up to `_end`. `_unsynced` has all lines after `_synced`.
        self._synced = self._end
        self._unsynced = bytearray()
        self._needs_sync = False
        self._failing = False
        self._may_be_torn = False  # Whether the file may extend beyond `_end`, after a failure or an interrupt.

    @property
    def recovered(self) -> Iterator[Event]:
        """The events that were there when the log was opened, read from the file."""
        return islice(iter_events(self.path), self._recovered)

    def append(self, kind: str, **fields: Any) -> Event:
        """Write an event and return it.

        Raises:
            EventError: The fields do not match the kind. Nothing is written.
            OSError: The log is closed, or the write failed without `outlast_failures`. If the partial line could not be
                removed, all later calls fail too.
        """
        check(kind, fields)
        with self._lock:
            if self._broken is not None:
                raise OSError(f"{self.path} is unusable after a failed write") from self._broken
            event = Event(self._seq, time.time(), kind, fields)
            line, chained = _encode(event, self._sum)
            if self._outlasts_failures:
                self._needs_sync |= KINDS[kind].durable
                self._unsynced += line
            else:
                self._write(line)
                self._end += len(line)
            self._seq += 1
            self._sum = chained
            if self._outlasts_failures:
                self._catch_up()  # The event has been counted, so Ctrl-C during the write cannot break the chain.
            elif KINDS[kind].durable:
                self._sync()
        for listener in self.listeners:
            listener(event)
        return event

    def flush(self) -> bool:
        """Try to write the events that failed writes have left in memory. Return whether none is left."""
        with self._lock:
            if self._failing and self._fd >= 0:
                self._catch_up()
            return not self._failing

    def close(self) -> None:
        """Flush the log to disk and release the lock. Calling this again has no effect."""
        with self._lock:
            if self._fd < 0:
                return
            try:
                if self._outlasts_failures:
                    self._needs_sync = True
                    self._catch_up()
                else:
                    os.fsync(self._fd)
            finally:
                os.close(self._fd)
                self._fd = -1
                self._broken = ValueError("the log was closed")

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _catch_up(self) -> None:
        """Write the lines that the file lacks. After a failure, the next call repeats what may have been lost."""
        try:
            if self._may_be_torn:
                os.ftruncate(self._fd, self._end)
            self._may_be_torn = True
            while self._end < self._synced + len(self._unsynced):
                written = self._end - self._synced
                self._end += os.write(self._fd, self._unsynced[written : written + _WRITE_BYTES])
            if self._needs_sync:
                end = self._end
                self._end = self._synced  # A failed fsync may have dropped anything since the last one.
                os.fsync(self._fd)
                self._synced = self._end = end
                self._unsynced.clear()
                self._needs_sync = False
        except OSError as error:
            if not self._failing:
                logger.warning(
                    "Cannot write %s: %s. The run continues, and keeps its events in memory.", self.path, error
                )
            self._failing = True
        else:
            if self._failing:
                logger.warning("%s is complete again.", self.path)
            self._failing = self._may_be_torn = False

    def _write(self, line: bytes) -> None:
        written = 0
        try:
            while written < len(line):
                written += os.write(self._fd, line[written:])
        except BaseException as cause:
            try:
                os.ftruncate(self._fd, self._end)
            except OSError:
                self._broken = cause
            raise

    def _sync(self) -> None:
        try:
            os.fsync(self._fd)
        except OSError as cause:
            # After a failed fsync the contents on disk are unknown, and a retry would falsely report success.
            self._broken = cause
            raise


class LogReader:
    """Reads and verifies a log that may still be growing.

    Attributes:
        count: The number of events read so far.
        offset: Their size in bytes.
        checksum: The checksum of the last one.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self.count, self.offset, self.checksum = 0, 0, _FIRST
        self._format = EVENT_LOG_FORMAT

    def read(self) -> Generator[Event, None, None]:
        """Yield the events that no earlier call has yielded. See `iter_events` for the errors."""
        with open(self.path, "rb", buffering=1 << 20) as file:
            if self.offset:  # A pipe cannot seek.
                file.seek(self.offset)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                yield self._parse(line)

    @property
    def _where(self) -> str:
        return f"{self.path}, line {self.count + 1}"

    def _parse(self, line: bytes) -> Event:
        match = _LINE_START.match(line)
        if match is None:
            raise LogCorrupt(f"{self._where}: does not begin with a checksum")
        written, body = match[1].decode(), line[match.end() : -1]
        if written != (expected := _chain(self.checksum, body)):
            raise LogCorrupt(
                f"{self._where}: checksum {written} does not follow from this line and the one before (expected "
                f"{expected}): edited, moved, repeated, or lines before it are missing"
            )
        fields = json.loads("{" + body.decode())
        kind = fields.pop("kind")
        if kind == "run_started":
            self._format = fields.pop("format", 1)
            check_format(self._format, EVENT_LOG_FORMAT, self._where)
        if self._format == 1:
            fields = migrate_event(kind, fields)
        self.count, self.offset, self.checksum = self.count + 1, self.offset + len(line), written
        return Event(fields.pop("seq"), fields.pop("time"), kind, fields)


def iter_events(path: str | os.PathLike[str]) -> Iterator[Event]:
    """Yield the events of a log one at a time, migrated to the current format. A torn last line is ignored.

    Raises:
        LogCorrupt: The log is damaged. The message names the file and the line.
        UnsupportedFormat: A newer release wrote the log.
        OSError: The file cannot be read.
    """
    return LogReader(path).read()


def read_events(path: str | os.PathLike[str]) -> list[Event]:
    """Read all events of a log into memory. See `iter_events`."""
    return list(iter_events(path))


def check(kind: str, fields: Mapping[str, Any]) -> None:
    """Raise EventError for an unknown kind, or with every missing, unknown or invalid field."""
    spec = KINDS.get(kind)
    if spec is None:
        raise EventError(f"unknown kind of event {kind!r}; known are {', '.join(sorted(KINDS))}")
    problems = [f"field {name!r} is missing" for name in spec.required if name not in fields]
    for name, value in fields.items():
        expected = spec.required.get(name, spec.optional.get(name))
        if expected is None:
            problems.append(f"field {name!r} is unknown")
        elif not _fits(value, expected):
            problems.append(f"field {name!r} must be {_describe(expected)}, got {value!r:.80}")
    if problems:
        raise EventError(f"event {kind!r}: " + "; ".join(problems))


def _fits(value: Any, expected: Any) -> bool:
    """Check a value against a type, a literal string, None, or a tuple of such alternatives."""
    if isinstance(expected, tuple):
        return any(_fits(value, one) for one in expected)
    if expected is SAMPLES:
        return isinstance(value, list | tuple) and all(
            issubclass(kind, int | str) and kind is not bool for kind in set(map(type, value))
        )
    if isinstance(value, bool):  # bool is a subclass of int.
        return expected is bool
    if expected is float:
        return isinstance(value, int | float) and math.isfinite(value)
    if expected is list:
        return isinstance(value, list | tuple)
    return isinstance(value, expected) if isinstance(expected, type) else value == expected


def _describe(expected: Any) -> str:
    if isinstance(expected, tuple):
        return " or ".join(map(_describe, expected))
    return expected.__name__ if isinstance(expected, type) else repr(expected)


# Limits what each append copies while a long backlog cannot be written.
_WRITE_BYTES = 1 << 20
# The first line is chained to this checksum.
_FIRST = "0" * 32
_LINE_START = re.compile(rb'\{"sum":"([0-9a-f]{32})",')


def _encode(event: Event, previous: str) -> tuple[bytes, str]:
    """Return the event's line and its checksum."""
    payload = {"seq": event.seq, "time": event.time, "kind": event.kind, **event.fields}
    if event.kind == "run_started":
        payload["format"] = EVENT_LOG_FORMAT
    body = json.dumps(payload, separators=(",", ":"), allow_nan=False).encode()[1:]
    chained = _chain(previous, body)
    return b'{"sum":"%s",%s\n' % (chained.encode(), body), chained


def _chain(previous: str, body: bytes) -> str:
    return hashlib.blake2b(previous.encode() + body, digest_size=len(_FIRST) // 2).hexdigest()


def _sync_directory(directory: Path) -> None:
    """Fsync `directory`, so that a new file in it survives a power failure."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
