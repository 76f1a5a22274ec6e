"""When a dead cell is restarted, given up or retried, and what counts as evidence against its hardware."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from trainer_hooks.cells.supervision.health import DeathCause, DeathKind

#: After such an error, a process cannot use its GPU any more.
_GPU_FAULT = re.compile(r"CUDA error(?!: out of memory)|No CUDA GPUs are available|uncorrectable ECC", re.IGNORECASE)
#: A cell that keeps dying like this, while its peers do the same work, probably has faulty hardware.
_OWN_FAILURES = frozenset(
    (
        DeathKind.EXIT,
        DeathKind.EXCEPTION,
        DeathKind.NO_HEARTBEAT,
        DeathKind.HANG,
        DeathKind.FAILED_COMMIT,
        DeathKind.DIVERGED,
    )
)


@dataclass(frozen=True)
class RestartPolicy:
    """Limits how often and how quickly a cell is restarted.

    Attributes:
        max_restarts: The restarts allowed within the window (`--max-cell-restarts`). After one more failure, the cell
            is given up. 0 disables restarts.
        window_steps: The length of that window in rollouts.
        backoff_s: The delay of the second restart without useful work. The first is immediate, and each later one waits
            twice as long as the previous one.
        backoff_max_s: The longest delay.
        retry_s: The delay after which a cell that was given up is tried again, unless its hardware is at fault. It
            doubles with each try.
        retry_max_s: The longest such delay.
    """

    max_restarts: int = 5
    window_steps: int = 100
    backoff_s: float = 1.0
    backoff_max_s: float = 60.0
    retry_s: float = 60.0
    retry_max_s: float = 1800.0

    def delay_s(self, failures: int) -> float:
        """Return the backoff after `failures` consecutive restarts without useful work."""
        return min(self.backoff_s * 2.0 ** min(failures - 1, 64), self.backoff_max_s) if failures else 0.0

    def retry_delay_s(self, retries: int) -> float:
        """Return how long a cell stays given up after `retries` such tries without useful work."""
        return min(self.retry_s * 2.0 ** min(retries, 64), self.retry_max_s)


@dataclass
class Restarts:
    """The recent failures of one cell.

    Attributes:
        at_steps: The rollouts at which it was restarted.
        failures: Its restarts since its last useful work.
        strikes: The rollouts at which it died in a way that points to its hardware.
        retries: How often it was given up since its last useful work.
        named_ranks: The ranks whose GPUs were named in those strikes.
    """

    at_steps: list[int] = field(default_factory=list)
    failures: int = 0
    strikes: list[int] = field(default_factory=list)
    retries: int = 0
    named_ranks: set[int] = field(default_factory=set)

    def forget_through(self, step: int) -> None:
        """Drop the restarts and strikes that have left the window."""
        self.at_steps = [at for at in self.at_steps if at > step]
        self.strikes = [at for at in self.strikes if at > step]
        if not self.strikes:
            self.named_ranks.clear()

    def note_useful_work(self) -> None:
        """End the backoff. A cell that works again after it was given up also gets its restarts back."""
        if self.retries:
            self.at_steps.clear()
        self.failures = 0
        self.retries = 0


def _is_gpu_fault(text: str) -> bool:
    return _GPU_FAULT.search(text) is not None


def _ranks_named(cause: DeathCause | None) -> set[int]:
    """Return the rank that has reported a GPU fault, if any. One that merely crashed first may be a peer's victim."""
    if cause is None or not _is_gpu_fault(cause.detail):
        return set()
    return set(map(int, re.findall(r"^rank (\d+): ", cause.detail)))


def _points_to_hardware(cause: DeathCause, *, was_working: bool) -> bool:
    """Return whether a death that spared the other cells is evidence against this cell's hardware.

    A start, a heal and a save also depend on storage, trackers and other cells, so their failures prove nothing unless
    the error names the GPU.
    """
    if _is_gpu_fault(cause.detail):
        return True
    return was_working and cause.kind in _OWN_FAILURES and "out of memory" not in cause.detail.lower()
