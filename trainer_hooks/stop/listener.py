"""Turn Ctrl-C, SIGTERM, `megatron-rollout stop` and a deadline into one KeyboardInterrupt, when the run can save.

Ray lets no other exception out of a `ray.get` that a signal interrupts, so the cause of the stop is kept here.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Iterator, Set
from pathlib import Path

from trainer_hooks.stop import ACCEPTED, DEADLINE, REQUEST

_POLL_S = 0.25
#: The main thread is interrupted again after this long, because a destructor or a bare `except` can swallow an interrupt.
_REPEAT_S = 10.0
#: A signal that repeats within this time counts once. `timeout`, for one, signals both its child and the child's group.
_ECHO_S = 1.0
_EXIT = "exit"
#: The name of a request's file, and when it was last touched.
type _Request = tuple[str, int]


class StopListener:
    """Interrupts the main thread for a stop, unless that thread has deferred it. A second Ctrl-C interrupts anything.

    Attributes:
        cause: What has first asked this process to stop, or "".
        has_failed: Whether `cause` describes a failure that a watchdog has found, and not a user's request.
        stop_at: The time since the epoch at which the launch must stop in order to meet its deadline.
    """

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self.cause = ""
        self.has_failed = False
        self.stop_at = math.inf
        self._ctrl_c_count = 0
        self._signaled_at: dict[int, float] = {}
        self._deferred_for: set[str] = set()

    @property
    def is_cancelled(self) -> bool:
        """Whether the user has pressed Ctrl-C twice, and so does not want to wait for a save."""
        return self._ctrl_c_count > 1

    @contextlib.contextmanager
    def handling_signals(self) -> Iterator[None]:
        """Take over Ctrl-C and SIGTERM within the block. Call this in the main thread."""
        self._reset()
        previous = {number: signal.signal(number, self._on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in previous.items():
                signal.signal(number, handler or signal.SIG_DFL)
            self._reset()

    @contextlib.contextmanager
    def accepting_requests(self, directory: str) -> Iterator[None]:
        """Obey `stop` in the run's `directory`, which waits for the block's end. This needs `handling_signals`."""
        folder, closed = Path(directory).absolute(), threading.Event()
        with contextlib.suppress(OSError):  # A killed launch has left it.
            (folder / ACCEPTED).unlink()
        thread = threading.Thread(target=self._poll, args=(folder, _requests_in(folder), closed), daemon=True)
        thread.start()
        try:
            yield
        finally:
            closed.set()
            thread.join(_REPEAT_S)
            with contextlib.suppress(OSError):
                (folder / ACCEPTED).unlink()

    def fail(self, cause: str) -> None:
        """From any thread, end the launch as a stop does, but as a failure. This needs `accepting_requests`."""
        self.has_failed, self.cause = True, cause

    def stop(self, cause: str) -> None:
        """Stop from the main thread: raise KeyboardInterrupt now, or at the end of the deferred work."""
        self.cause = self.cause or cause
        self.allow("")

    def defer(self, work: str) -> None:
        """Let a stop wait until `allow` is called for the same `work`, which is a noun for the user."""
        self._deferred_for.add(work)

    def allow(self, work: str) -> None:
        """Raise KeyboardInterrupt if a stop has waited for `work` and for nothing else."""
        self._deferred_for.discard(work)
        if self.cause and not self._deferred_for:
            raise KeyboardInterrupt

    @contextlib.contextmanager
    def deferred(self, work: str) -> Iterator[None]:
        """Let a stop wait for the end of the block. An error in the block takes precedence over the stop."""
        self.defer(work)
        try:
            yield
        except BaseException:
            self._deferred_for.discard(work)
            raise
        self.allow(work)

    def begin_exit(self) -> None:
        """From now on, let only a second Ctrl-C interrupt the main thread."""
        self.defer(_EXIT)

    def cause_of(self, error: BaseException | None) -> str:
        """Return what has stopped a launch that ends with `error`, or "" if nothing has."""
        return self.cause or ("Ctrl-C" if isinstance(error, KeyboardInterrupt) else "")

    def _on_signal(self, number: int, _: object) -> None:
        if (now := time.monotonic()) - self._signaled_at.get(number, -math.inf) < _ECHO_S:
            return
        self._signaled_at[number] = now
        self._ctrl_c_count += number == signal.SIGINT
        self.cause = self.cause or ("Ctrl-C" if number == signal.SIGINT else "SIGTERM")
        if not self._deferred_for or (number == signal.SIGINT and self.is_cancelled):
            raise KeyboardInterrupt
        if _EXIT not in self._deferred_for:
            message = f"{self.cause}: the run finishes its {min(self._deferred_for)}, and then saves and ends.\n"
            with contextlib.suppress(OSError):
                os.write(2, message.encode())  # The signal may have interrupted a `print`, which is not reentrant.

    def _poll(self, directory: Path, abandoned: Set[_Request], closed: threading.Event) -> None:
        interrupted_at = time.monotonic()
        while not closed.wait(_POLL_S):
            if _accept_requests(directory, abandoned) and not self.cause:
                self.cause = "megatron-rollout stop"
            elif time.time() >= self.stop_at and not self.cause and _EXIT not in self._deferred_for:
                self.cause = DEADLINE
            elif not self.cause or self._deferred_for:
                interrupted_at = time.monotonic()
                continue
            elif time.monotonic() - interrupted_at < _REPEAT_S:
                continue
            interrupted_at = time.monotonic()
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _requests_in(directory: Path) -> set[_Request]:
    requests = set()
    with contextlib.suppress(OSError):  # The storage is unavailable.
        for name in os.listdir(directory):  # Unlike a lookup, this is current on NFS.
            if name.startswith(REQUEST):
                with contextlib.suppress(FileNotFoundError):  # It was withdrawn.
                    requests.add((name, (directory / name).stat().st_mtime_ns))
    return requests


def _accept_requests(directory: Path, abandoned: Set[_Request]) -> bool:
    """Accept the requests that are not `abandoned`, and touch the accepted one. Return whether there is one."""
    is_accepted = False
    for name, _ in _requests_in(directory) - abandoned:
        with contextlib.suppress(OSError):
            os.replace(directory / name, directory / ACCEPTED)
            is_accepted = True
    with contextlib.suppress(OSError):
        os.utime(directory / ACCEPTED)
        is_accepted = True
    return is_accepted


#: Signals belong to the whole process, so it has one listener.
listener = StopListener()
