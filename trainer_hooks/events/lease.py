"""Keep a second writer away from a file on a mount that has no `flock`, such as Lustre with `noflock`."""

from __future__ import annotations

import contextlib
import itertools
import threading
import uuid
from pathlib import Path

from megatron_rollout.runtime.directories import write_atomically
from megatron_rollout.runtime.threads import wait_until

_RENEWAL_S = 2.0
#: A holder counts as dead if it has not renewed its lease for this long. No clocks of two nodes are compared.
_EXPIRY_S = 30.0


class Lease:
    """A hidden file beside `path` that its holder keeps rewriting. Taking over from a killed holder waits for the expiry.

    Unlike a lock, a lease can pass to another process while its holder is stalled, so ask `is_held` before each write.

    Raises:
        BlockingIOError: A live process holds the lease.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.with_name(f".{path.name}.lease")
        self._holder = uuid.uuid4().hex
        self._renewals = itertools.count()
        self._released = threading.Event()
        self._writing = threading.Lock()
        found = self._read()
        if found and wait_until(lambda: self._read() != found, _EXPIRY_S, _RENEWAL_S / 4) and self._read():
            raise BlockingIOError(f"another process renews {self._file}")
        self._write()
        threading.Thread(target=self._renew, daemon=True).start()

    def is_held(self) -> bool:
        """Return whether no other process has taken the lease. Raises OSError if its file cannot be read."""
        return self._read().startswith(self._holder)

    def release(self) -> None:
        """Let the next writer begin at once."""
        self._released.set()
        with self._writing, contextlib.suppress(OSError):
            if self.is_held():
                self._file.unlink()

    def _renew(self) -> None:
        while not self._released.wait(_RENEWAL_S):
            with self._writing, contextlib.suppress(OSError):
                if self.is_held():
                    self._write()

    def _read(self) -> str:
        try:
            return self._file.read_text()
        except FileNotFoundError:
            return ""

    def _write(self) -> None:
        write_atomically(self._file, f"{self._holder} {next(self._renewals)}")
