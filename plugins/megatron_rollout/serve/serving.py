"""The supervisor's loop while a server runs: it waits for a rank to exit or hang, or for SIGTERM."""

from __future__ import annotations

import contextlib
import logging
import math
import signal
import threading
import time
from collections.abc import Iterator, Mapping
from multiprocessing.connection import wait
from typing import Any

from megatron_rollout.rank.probe import reports_non_finite_logits
from megatron_rollout.rank.progress import Activity, Progress
from megatron_rollout.runtime.stacks import StackFile, take_stacks
from megatron_rollout.serve.exits import FAILED, HUNG, NOT_FINITE, CellEnded, tell_owner
from megatron_rollout.serve.rank_process import DRAIN, LINGER_S, RankProcess
from megatron_rollout.serve.watchdog import Watchdog
from megatron_rollout.types import EngineFailed

logger = logging.getLogger(__name__)

#: Seconds between two checks of the ranks.
_POLL_S = 0.1
#: A drain that takes fewer seconds gets no message, since every run ends by sending SIGTERM to idle servers.
_DRAIN_NOTICE_S = 5.0
#: After SIGTERM, a node without the leader exits once its ranks have had no work for this many seconds.
_QUIET_S = 5.0


@contextlib.contextmanager
def first_sigterm(*, catch: bool = True) -> Iterator[threading.Event]:
    """Catch the first SIGTERM in the `with` block, and yield an event that is set when it arrives.

    A second SIGTERM goes to the previous handler. Nothing is caught without `catch`, or outside the main thread.
    """
    received = threading.Event()
    if not catch or threading.current_thread() is not threading.main_thread():
        yield received
        return

    def handle(*_: object) -> None:
        signal.signal(signal.SIGTERM, previous)
        received.set()

    previous = signal.getsignal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, handle)
    try:
        yield received
    finally:
        signal.signal(signal.SIGTERM, previous)


class Serving:
    """Monitors the running ranks of this node, keyed by their rank in the cell, for exits, failures and hangs.

    With `has_owner`, the cause of a failure is also reported to the process that started the server.
    """

    def __init__(self, ranks: Mapping[int, RankProcess], watchdog_s: float, *, has_owner: bool = False) -> None:
        self._ranks = ranks
        self._has_owner = has_owner
        self._pipes: dict[Any, int] = {rank.pipe: number for number, rank in ranks.items()}
        self._watchdog = Watchdog(ranks, watchdog_s)
        self._stack_files: dict[int, StackFile] = {}
        self._failure: EngineFailed | None = None  # Only the leader outlives a failure.
        self._checked_at = time.monotonic()
        self._drained = False

    def watch(self, stop: threading.Event) -> None:
        """Return once `stop` is set and the requests have finished. Raise CellEnded if a rank exits or hangs."""
        while not stop.is_set():
            self._check()
        if 0 in self._ranks:
            with contextlib.suppress(ConnectionError):  # The next check reports the leader's end.
                self._ranks[0].pipe.send(DRAIN)
            notice_at = time.monotonic() + _DRAIN_NOTICE_S
            while not self._drained:
                self._check()
                if time.monotonic() > notice_at:
                    logger.warning("The server finishes its requests and then exits. Another SIGTERM ends it at once.")
                    notice_at = math.inf
        else:
            self._follow_drain()

    def _follow_drain(self) -> None:
        worked_at = time.monotonic()
        while time.monotonic() - worked_at < _QUIET_S:
            try:
                self._check()
            except CellEnded as ending:
                if ending.status == HUNG:
                    raise
                return  # These ranks fail when the leader has finished.
            if any(progress.activity is not Activity.IDLE for progress in self._watchdog.latest.values()):
                worked_at = time.monotonic()

    def _check(self) -> None:
        self._read_reports(_POLL_S)
        ending = self._exit() or self._engine_failure() or self._hang()
        if ending is None:
            return
        if self._has_owner:
            tell_owner(ending)
        if self._failure is not None:
            time.sleep(LINGER_S)
        raise ending

    def _read_reports(self, wait_s: float) -> None:
        while ready := wait(self._pipes, wait_s):
            wait_s = 0.0
            for pipe in ready:
                number = self._pipes[pipe]
                try:
                    self._hear(number, self._ranks[number].pipe.recv())
                except (EOFError, ConnectionError):
                    del self._pipes[pipe]

    def _hear(self, number: int, report: object) -> None:
        if isinstance(report, Progress):
            self._watchdog.hear(number, report)
        elif isinstance(report, StackFile):
            self._stack_files[number] = report
        elif isinstance(report, EngineFailed):
            self._failure = report
        elif report == DRAIN:
            self._drained = True

    def _exit(self) -> CellEnded | None:
        ended = {number: code for number, rank in self._ranks.items() if (code := rank.process.poll()) is not None}
        if not ended:
            return None
        number = min(ended, key=ended.__getitem__)  # A rank that a signal has killed is the root cause.
        if self._failure is not None and ended[number] >= 0:
            return None  # The leader has already reported the cause.
        return CellEnded(f"rank {number} is gone ({self._ranks[number].ending()})")

    def _engine_failure(self) -> CellEnded | None:
        if self._failure is None:
            return None
        cause = str(self._failure).partition("\n")[0]
        status = NOT_FINITE if reports_non_finite_logits(cause) else FAILED
        return CellEnded(f"the engine has failed: {cause}", status=status)

    def _hang(self) -> CellEnded | None:
        now = time.monotonic()
        hang = self._watchdog.check(now - self._checked_at)
        self._checked_at = now
        return CellEnded(hang, status=HUNG, stacks=self._stacks()) if hang else None

    def _stacks(self) -> str:
        numbers = sorted(self._stack_files)
        stacks = take_stacks([self._stack_files[number] for number in numbers])
        return "".join(
            f"Rank {number}, which was last {self._watchdog.latest[number].activity.value}:\n{text}\n"
            for number, text in zip(numbers, stacks, strict=True)
        )
