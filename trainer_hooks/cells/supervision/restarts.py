"""When a dead cell or server is restarted, given up or retried, and what counts as evidence against its hardware."""

from __future__ import annotations

import math
import re
from collections import Counter
from dataclasses import dataclass, field

from trainer_hooks.cells.supervision.health import DeathCause, DeathKind

#: The outermost error in a cause, as `first_line` writes it: its type and its message, which may quote other errors.
_ERROR = re.compile(r"\b([A-Z]\w+)(?:: (.*)|$)")
#: cuBLAS, Transformer Engine, NCCL and CUDA's initialization have no type for a GPU's fault, so their message decides.
_UNTYPED = "RuntimeError", "DistBackendError"
_UNTYPED_GPU_FAULT = re.compile(r"CUDA error|No CUDA GPUs are available|uncorrectable ECC", re.IGNORECASE)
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
#: These deaths have two sides, and either may be at fault.
_OF_LINKS = DeathKind.FAILED_HEAL, DeathKind.CUT_OFF
#: Stalls without useful work in between, after which a cell is given up although it has restarts left.
_STALLS = 2
#: A start, or the silence in a heal, may last this many times as long as the longest earlier start or heal.
SLOWEST = 3.0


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
        retry_max_s: The longest such delay, unless `lost_share` asks for more.
        stall_s: A failure is a stall if the others have waited this long for it, or if it is a start that timed out.
        lost_share: The share of their time that the others may spend on the tries of cells that were given up.
    """

    max_restarts: int = 5
    window_steps: int = 100
    backoff_s: float = 1.0
    backoff_max_s: float = 60.0
    retry_s: float = 60.0
    retry_max_s: float = 1800.0
    stall_s: float = 30.0
    lost_share: float = 0.1

    def delay_s(self, failures: int) -> float:
        """Return the backoff after `failures` consecutive restarts without useful work."""
        return min(self.backoff_s * 2.0 ** min(failures - 1, 64), self.backoff_max_s) if failures else 0.0

    def retry_delay_s(self, retries: int) -> float:
        """Return how long a cell stays given up after `retries` such tries without useful work."""
        return min(self.retry_s * 2.0 ** min(retries, 64), self.retry_max_s)


@dataclass
class Restarts:
    """The recent failures of one cell or server on its current GPUs.

    Attributes:
        at_steps: The rollouts at which it was restarted.
        failures: Its restarts since its last useful work.
        strikes: The rollouts at which it died in a way that points to its hardware.
        retries: How often it was given up since its last useful work.
        named_ranks: The ranks whose GPUs were named in those strikes.
        stalls: Its stalls since its last useful work.
        gpus: The GPUs that all this is about.
    """

    at_steps: list[int] = field(default_factory=list)
    failures: int = 0
    strikes: list[int] = field(default_factory=list)
    retries: int = 0
    named_ranks: set[int] = field(default_factory=set)
    stalls: int = 0
    gpus: list[tuple[str, int]] = field(default_factory=list)

    @property
    def has_failed(self) -> bool:
        """Whether it has failed since its last useful work."""
        return bool(self.failures or self.retries)

    def note_failure(
        self, policy: RestartPolicy, step: int, *, cost_s: float, timed_out: bool, others_out: int
    ) -> tuple[bool, float]:
        """Return whether the cell is given up after this failure, and the seconds until its next start.

        Args:
            cost_s: How long the others have waited for it in vain.
            timed_out: Whether its start ran into a limit.
            others_out: How many other cells are given up, and so cost the others time too.
        """
        self.forget_through(step - policy.window_steps)
        self.stalls += timed_out or cost_s >= policy.stall_s
        if len(self.at_steps) < policy.max_restarts and self.stalls < _STALLS:
            self.at_steps.append(step)
            self.failures += 1
            return False, policy.delay_s(self.failures - 1)
        self.retries += 1
        delay_s = max(policy.retry_delay_s(self.retries - 1), cost_s * (1 + others_out) / policy.lost_share)
        return True, delay_s if policy.max_restarts else math.inf

    def forget_through(self, step: int) -> None:
        """Drop the restarts and strikes that have left the window."""
        self.at_steps = [at for at in self.at_steps if at > step]
        self.strikes = [at for at in self.strikes if at > step]
        if not self.strikes:
            self.named_ranks.clear()

    def note_useful_work(self) -> None:
        """End the backoff. A cell that was given up also gets its restarts back, unless it has stalled the others."""
        if self.retries and not self.stalls:
            self.at_steps.clear()
        self.failures = 0
        self.retries = 0
        self.stalls = 0


class StartLimit:
    """Bounds a start by what earlier ones took. A cell's limit doubles after each timeout, as storage may be slow.

    Args:
        margin_s: Seconds that every start gets on top.
        longest_s: The highest limit, which also applies until a start has succeeded.
    """

    def __init__(self, margin_s: float, longest_s: float) -> None:
        self._margin_s = margin_s
        self._longest_s = longest_s
        self._slowest_s: float | None = None
        self._timeouts: Counter[int] = Counter()

    def observe(self, seconds: float) -> None:
        """Record a start that has succeeded."""
        self._slowest_s = max(seconds, self._slowest_s or 0.0)
        self._timeouts.clear()

    def check(self, cell: int, seconds: float) -> str:
        """Return why a start that has taken `seconds` so far must be abandoned, or ""."""
        if seconds > self._longest_s:
            return f"it did not start within {self._longest_s:g} s (--cell-start-timeout)"
        slowest_s = self._slowest_s
        if slowest_s is None or seconds <= (SLOWEST * slowest_s + self._margin_s) * 2 ** self._timeouts[cell]:
            return ""
        self._timeouts[cell] += 1
        return f"it did not start within {seconds:.0f} s, although earlier starts took at most {slowest_s:.0f} s"


def _error_in(text: str) -> tuple[str, str]:
    found = _ERROR.search(text)
    return (found[1], found[2] or "") if found else ("", "")


def _is_out_of_memory(text: str) -> bool:
    kind, message = _error_in(text)
    return kind.endswith("MemoryError") or (kind in ("AcceleratorError", *_UNTYPED) and "out of memory" in message)


def _is_gpu_fault(text: str) -> bool:
    """Return whether a cause names an error after which the process cannot use its GPU any more."""
    kind, message = _error_in(text)
    is_untyped = kind in _UNTYPED and _UNTYPED_GPU_FAULT.search(message) is not None
    return (kind == "AcceleratorError" or is_untyped) and not _is_out_of_memory(text)


def _ranks_named(cause: DeathCause | None) -> set[int]:
    """Return the rank that has reported a GPU fault, if any. One that merely crashed first may be a peer's victim."""
    if cause is None or not _is_gpu_fault(cause.detail):
        return set()
    return set(map(int, re.findall(r"^rank (\d+): ", cause.detail)))


def _may_be_hardware(cause: DeathCause | None) -> bool:
    """Return whether other GPUs could help against such a death."""
    if cause is None or cause.kind in (DeathKind.STALLED_SAVE, DeathKind.OUT_OF_MEMORY):
        return False
    return not _is_out_of_memory(cause.detail)


def _points_to_hardware(cause: DeathCause, *, was_working: bool) -> bool:
    """Return whether a death that spared the other cells is evidence against this cell's hardware.

    A start, a heal and a save also depend on storage, trackers and other cells, so their failures prove nothing unless
    the error names the GPU.
    """
    if _is_gpu_fault(cause.detail):  # The error of a heal or a link may quote the other side's.
        return cause.kind not in _OF_LINKS
    return was_working and cause.kind in _OWN_FAILURES and _may_be_hardware(cause)
