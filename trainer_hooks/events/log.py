"""The append-only event log of a run: one JSON object per line, chained by checksums.

    {"sum":"<32 hex>","seq":17,"time":1722.25,"kind":"decision",…}

`sum` is the BLAKE2b-128 hash of the previous line's sum and the rest of this line, so an edited, moved, repeated or
removed line breaks the chain. The chain detects damage. It is not a signature.

Each line is written before `append` returns, so it survives a crash of the driver. Durable kinds are also fsynced, so
they and all earlier events survive a crash of the machine. A crash can leave a torn last line, which readers ignore.
While the disk fails, a run keeps its events in memory instead (`EventLog(outlast_failures=True)`). NFS takes
the lock from a client that was cut off for too long, so the writer then opens and locks the file again, unless another
launch has continued the log meanwhile.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import json
import logging
import os
import re
import threading
import time
from binascii import hexlify
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from trainer_hooks.credentials import cleaned
from trainer_hooks.events.formats import EVENT_LOG_FORMAT, check_format
from trainer_hooks.events.heartbeat import other_driver
from trainer_hooks.events.lease import Lease
from trainer_hooks.events.log_schema import KINDS, check
from trainer_hooks.migrations.built_in import migrate_event

logger = logging.getLogger(__name__)

#: The fields that may quote an error, and with it a URL that has a password.
_QUOTES_ERRORS = ("cause", "detail", "unsaved")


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
    """The thread-safe writer of an event log. A file lock, or else a `Lease`, ensures that it is the only one.

    Against locks that are local to a node, it also looks for the heartbeat of a driver on another node.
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
        self._fd = -1
        self._lease: Lease | None = None
        try:
            self._open(os.O_CREAT)
            if node := other_driver(self.path.parent):
                raise LogInUse(f"{self.path} is being written by a launch on {node}")
            reader = LogReader(self.path)
            for _ in reader.read():
                pass
            self._seq, self._end, self._sum = reader.count, reader.offset, reader.checksum
            os.ftruncate(self._fd, self._end)
            with open(self.path, "rb") as file:
                self._beginning = file.read(_BEGINNING_BYTES)
            sync_directory(self.path.parent)
        except BaseException as error:
            self._release()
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
        self._is_taken_over = False

    @property
    def recovered(self) -> Iterator[Event]:
        """The events that the log already had when it was opened. They are read from the file again."""
        return islice(iter_events(self.path), self._recovered)

    def append(self, kind: str, **fields: Any) -> Event:
        """Write an event and return it.

        Raises:
            EventError: The fields do not match the kind. Nothing is written.
            OSError: The log is closed, or the write failed without `outlast_failures`. If the partial line could not be
                removed, all later calls fail too.
            LogInUse: This writer has lost its lock, and another launch has continued the log. All later calls fail too.
        """
        check(kind, fields)
        fields |= {name: cleaned(fields[name]) for name in _QUOTES_ERRORS if name in fields}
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
            self._beginning = self._beginning or line[:_BEGINNING_BYTES]
            if self._outlasts_failures:
                self._catch_up()  # The event has been counted, so Ctrl-C during the write cannot break the chain.
                if self._is_taken_over:
                    raise LogInUse(
                        f"another launch has taken over {self.path} while this one was cut off from its storage, so "
                        "this one ends; the run goes on in the other launch"
                    )
            elif KINDS[kind].durable:
                self._sync()
        for listener in self.listeners:
            listener(event)
        return event

    def flush(self) -> bool:
        """Try to write the events that failed writes have left in memory. Return whether none is left."""
        with self._lock:
            if self._failing and self._broken is None:
                self._catch_up()
            return not self._failing

    def close(self) -> None:
        """Flush the log to disk and release the lock. Calling this again has no effect."""
        with self._lock:
            if self._broken is _CLOSED:
                return
            try:
                if self._outlasts_failures:
                    self._needs_sync = True
                    self._catch_up()
                else:
                    os.fsync(self._fd)
            finally:
                self._release()
                self._broken = _CLOSED

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self, flags: int = 0) -> None:
        """Open and lock the file. Raise BlockingIOError if another process has locked it."""
        self._fd = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | flags, 0o644)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (*_UNSUPPORTED, errno.ENOLCK):
                raise
            self._lease = Lease(self.path)

    def _release(self) -> None:
        """Close and unlock the file, if it is open. Whatever a failed close loses has already failed to sync."""
        fd, lease = self._fd, self._lease
        self._fd, self._lease = -1, None
        if fd >= 0:
            with contextlib.suppress(OSError):
                os.close(fd)
        if lease is not None:
            lease.release()

    def _catch_up(self) -> None:
        """Write the buffered lines that the file lacks. After an I/O error, the next call rewrites what may be lost."""
        try:
            if not self._write_while_locked():
                self._reopen()
                self._write_unsynced()
        except OSError as error:
            if not self._failing and not self._is_taken_over:
                logger.warning(
                    "Cannot write %s: %s. The run continues, and keeps its events in memory.", self.path, error
                )
            self._failing = True
        else:
            if self._failing:
                logger.warning("%s is writable again, and now has the events that were kept in memory.", self.path)
            self._failing = False

    def _write_while_locked(self) -> bool:
        """Call `_write_unsynced` with the present descriptor. Return False if that may have lost its lock."""
        try:
            if self._fd < 0 or (self._lease is not None and not self._lease.is_held()):
                return False
            self._write_unsynced()
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ESTALE):  # NFS answers so until the descriptor is closed.
                raise
            return False
        return True

    def _write_unsynced(self) -> None:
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
        self._may_be_torn = False

    def _reopen(self) -> None:
        """Replace the descriptor and its lock. Raise OSError, and leave the file closed, if it may not be written."""
        self._release()
        try:
            self._check_contents()  # A launch that holds the lock may only be reading, so its events alone prove a takeover.
            self._open()
            self._check_contents()
        except BaseException:
            self._release()
            raise
        self._end, self._may_be_torn = self._synced, True

    def _check_contents(self) -> None:
        """Raise BlockingIOError, now and in later calls, if another launch has continued or replaced the file."""
        if not self._is_taken_over:
            with open(self.path, "rb") as file:
                is_same_log = file.read(len(self._beginning)) == self._beginning
                is_whole = file.seek(0, os.SEEK_END) >= self._synced
                file.seek(self._synced)
                unknown_lines = set(_LINE_START.findall(file.read())) - set(_LINE_START.findall(bytes(self._unsynced)))
            self._is_taken_over = bool(unknown_lines or (self._synced and not (is_same_log and is_whole)))
        if self._is_taken_over:
            raise BlockingIOError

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
        for body in self.read_bodies():
            yield self.decode(body)

    def read_bodies(self) -> Generator[bytes, None, None]:
        """Yield the same events verified, but not yet decoded, which takes longer."""
        with open(self.path, "rb", buffering=1 << 20) as file:
            if self.offset:  # A pipe cannot seek.
                file.seek(self.offset)
            for line in file:  # A long run has millions of lines.
                if not line.endswith(b"\n"):
                    return
                body = line[_BEGINNING_BYTES:-1]
                checksum = _chain(self.checksum, body)
                if not line.startswith(_BEGINNING % checksum):
                    raise self._damage(line, checksum)
                if b'"run_started"' in body and (fields := json.loads(b"{" + body))["kind"] == "run_started":
                    self._format = fields.get("format", 1)
                    check_format(self._format, EVENT_LOG_FORMAT, self._where)
                self.count += 1
                self.offset += len(line)
                self.checksum = checksum
                yield body

    @property
    def _where(self) -> str:
        return f"{self.path}, line {self.count + 1}"

    def _damage(self, line: bytes, expected: bytes) -> LogCorrupt:
        if (match := _LINE_START.match(line)) is None:
            return LogCorrupt(f"{self._where}: does not begin with a checksum")
        return LogCorrupt(
            f"{self._where}: checksum {match[1].decode()} does not follow from this line and the one before (expected "
            f"{expected.decode()}): edited, moved, repeated, or lines before it are missing"
        )

    def decode(self, body: bytes) -> Event:
        """Return the event of the last body from `read_bodies`."""
        fields = json.loads("{" + body.decode())
        kind = fields.pop("kind")
        if kind == "run_started":
            fields.pop("format", None)
        if self._format == 1:
            fields = migrate_event(kind, fields)
        return Event(fields.pop("seq"), fields.pop("time"), kind, fields)


def kind_of(body: bytes) -> bytes:
    """Return the kind of a body from `LogReader.read_bodies`, without decoding it."""
    return head[1] if (head := _KIND.match(body)) else b""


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


# Limits what each append copies while a long backlog cannot be written.
_WRITE_BYTES = 1 << 20
# The first line is chained to this checksum.
_FIRST = b"0" * 32
_BEGINNING = b'{"sum":"%s",'
_LINE_START = re.compile(rb'\{"sum":"([0-9a-f]{32})",')
# The beginning of a log includes its first checksum, which tells it from any other log.
_BEGINNING_BYTES = len(_BEGINNING % _FIRST)
_KIND = re.compile(rb'"seq":\d+,"time":[^,]+,"kind":"(\w+)"')
# The errors of a mount that lacks an operation.
_UNSUPPORTED = errno.EINVAL, errno.ENOSYS, errno.ENOTSUP
_CLOSED = ValueError("the log was closed")


def _encode(event: Event, previous: bytes) -> tuple[bytes, bytes]:
    """Return the event's line and its checksum."""
    payload = {"seq": event.seq, "time": event.time, "kind": event.kind, **event.fields}
    if event.kind == "run_started":
        payload["format"] = EVENT_LOG_FORMAT
    body = json.dumps(payload, separators=(",", ":"), allow_nan=False).encode()[1:]
    chained = _chain(previous, body)
    return _BEGINNING % chained + body + b"\n", chained


def _chain(previous: bytes, body: bytes) -> bytes:
    return hexlify(hashlib.blake2b(previous + body, digest_size=16).digest())


def sync_directory(directory: Path) -> None:
    """Fsync `directory`, so that a new file in it survives a power failure. Some SMB clients cannot do that."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(fd)
