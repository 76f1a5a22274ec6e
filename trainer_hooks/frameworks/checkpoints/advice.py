"""Tell the user what the run's saves cost, and which --recovery-save-interval would waste the least time.

With a step of T seconds and an interval of n, saves come every P = nT + S seconds, where S is the time for which a save
holds the run up. In the background, a write of W seconds adds what exceeds nT to S. Saves thus take S / P of the time. A
failure every M seconds costs half a period and the write that was under way, so it takes (P / 2 + W) / M. The restart
itself is left out, because it is the same for every interval.
"""

from __future__ import annotations

import logging
import math
import time
from argparse import Namespace
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean

from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)

DAY_S = 86400.0
#: The least number of steps that are averaged. The first rollout of a launch is left out, since it compiles kernels.
_STEPS = 2


@dataclass(frozen=True)
class SaveCosts:
    """The measured durations, in seconds, from which the best checkpoint interval is computed.

    Attributes:
        step_s: One rollout with its training (T in the module's docstring).
        stall_s: How long a save blocks training (S), without any wait for the previous write.
        write_s: The background write (W), which is 0 for synchronous saves.
    """

    step_s: float
    stall_s: float
    write_s: float = 0.0

    def loss(self, interval: int, between_failures_s: float) -> float:
        """Return the fraction of the run's time that goes to saves and to repeated rollouts."""
        work_s = interval * self.step_s
        period_s = max(work_s, self.write_s) + self.stall_s
        # The exact form of (P / 2 + W) / M, which also holds when failures are frequent.
        periods = min(period_s / between_failures_s, 100.0)
        return 1 - work_s / period_s * periods / math.expm1(periods) * math.exp(-self.write_s / between_failures_s)

    def best_interval(self, between_failures_s: float) -> int:
        """Return the checkpoint interval that wastes the least time. The waste falls up to there, and then only rises."""
        interval = 1
        while self.loss(interval + 1, between_failures_s) < self.loss(interval, between_failures_s):
            interval += 1
        return interval


class Advisor:
    """Times a driver's steps and saves, and prints one recommendation for --recovery-save-interval.

    Attributes:
        costs: What was measured, once the advice has been printed.
    """

    def __init__(self) -> None:
        self.costs: SaveCosts | None = None
        self._trained_at: float | None = None
        self._stalled_s = 0.0
        self._steps: list[float] = []
        #: By role, the shortest stall and the latest write. Longer stalls have waited for the previous write.
        self._stalls: dict[str, float] = defaultdict(lambda: math.inf)
        self._writes: dict[str, float] = {}

    def note_stall(self, seconds: float) -> None:
        """Exclude `seconds` for which a save blocked training from the measured duration of the current step."""
        self._stalled_s += seconds

    def note_save(self, role: str, stall_s: float, write_s: float) -> None:
        """Record how long a role's completed checkpoint blocked training, and how long it was written in the background."""
        self._stalls[role] = min(self._stalls[role], stall_s)
        self._writes[role] = write_s

    def note_rollout(self, args: Namespace, roles: int) -> None:
        """Record that the actor has trained a rollout. Print the advice if all `roles` have completed a save."""
        if self.costs is not None:
            return
        now = time.monotonic()
        if self._trained_at is not None:
            self._steps.append(now - self._trained_at - self._stalled_s)
        self._trained_at = now
        self._stalled_s = 0.0
        if len(self._steps) >= _STEPS and len(self._writes) == roles and option(args, "save_interval"):
            step_s = max(fmean(self._steps), 1e-3)
            self.costs = SaveCosts(step_s, sum(self._stalls.values()), max(self._writes.values()))
            logger.warning(advice(self.costs, args))


def advice(costs: SaveCosts, args: Namespace) -> str:
    """Return a message with the measured save times, the best --recovery-save-interval, and other helpful options."""
    script_interval = args.save_interval
    current = min(option(args, "recovery_save_interval") or script_interval, script_interval)
    in_background = option(args, "async_save")
    text = f"A rollout takes {costs.step_s:.0f} s, and a save holds the run up for {costs.stall_s:.0f} s"
    text += f" and writes for {costs.write_s:.0f} s in the background." if in_background else "."
    for name, between_s in (("day", DAY_S), ("week", 7 * DAY_S)):
        best = min(costs.best_interval(between_s), script_interval)
        text += f" If the whole run restarts once a {name}, saves and repeated rollouts cost "
        text += f"{100 * costs.loss(current, between_s):.1f} % of its time"
        if best == current:
            text += ", and no other --recovery-save-interval would pay."
        elif best == script_interval:
            text += f", and would cost {100 * costs.loss(best, between_s):.1f} % without --recovery-save-interval."
        else:
            text += f", and would cost {100 * costs.loss(best, between_s):.1f} % with --recovery-save-interval {best}."
    if not in_background and _can_save_in_background(args):
        worker = "" if option(args, "use_persistent_ckpt_worker") else " --use-persistent-ckpt-worker"
        text += f" With --async-save{worker}, training would go on during the write, and a shorter interval would pay."
    if option(args, "optimizer_cpu_offload"):
        text += " Asynchronous saves with --optimizer-cpu-offload are untested on a GPU, and can need as much host"
        text += " memory again as the optimizer has."
    return text


def _can_save_in_background(args: Namespace) -> bool:
    """Return whether --async-save would work with these options."""
    has_format = not option(args, "lora_rank") and option(args, "ckpt_format") in (None, "torch_dist")
    # Miles would finalize the save on one rank alone, and the others would wait for it forever.
    has_hook = option(args, "custom_megatron_post_save_hook_path")
    # A Megatron with this option sends its writer GPU memory by CUDA IPC, which fails for memory that can be offloaded.
    shares_gpu_memory = hasattr(args, "async_ckpt_use_cpu_shm")
    return has_format and not has_hook and not (shares_gpu_memory and option(args, "offload_train"))
