"""Stop all ranks of a cell at the same micro-batch, as soon as another cell's failure means that the step is retried."""

from __future__ import annotations

import itertools
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.distributed import Store

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.threads import wait_until

#: Seconds that a rank waits for the other ranks to hear of the failure. After that, the cell finishes the step and
#: votes.
_AGREE_S = 5.0
_POLL_S = 0.01
_NEVER = 0
_SCHEDULES = (
    "forward_backward_no_pipelining",
    "forward_backward_pipelining_without_interleaving",
    "forward_backward_pipelining_with_interleaving",
)
#: Megatron options with which micro-batches overlap, or differ in number between ranks.
_IRREGULAR_SCHEDULES = ("overlap_moe_expert_parallel_comm", "hybrid_context_parallel")


class EarlyStop:
    """Lets the ranks of one cell agree on the micro-batch at which they abandon a failed attempt at a step.

    A rank cannot stop alone, because the others may already be waiting for it in a collective. So each rank publishes how
    many stop points it had passed when it heard of the failure, and all stop one point after the furthest. Nothing is
    exchanged unless a failure happens. See `stop_points` for where these points are.

    Args:
        store: Returns the cell's own store, with a prefix that is unique to this attempt.
        timeout_s: How long a rank that has stopped waits for the others to catch up.
    """

    def __init__(self, store: Callable[[], Store], rank: int, world: int, timeout_s: float) -> None:
        self._store, self._rank, self._world, self._timeout_s = store, rank, world, timeout_s
        self._lock = threading.Lock()
        self._finished = 0
        self._proposed = False
        self._last: int | None = None

    def propose(self) -> None:
        """Publish that this rank wants to stop, and how many stop points it has passed.

        Any thread may call this, even while the rank is inside a collective.
        """
        with self._lock:
            if not self._proposed:
                self._store().set(f"finished/{self._rank}", str(self._finished))
                self._proposed = True

    def should_stop(self) -> bool:
        """Count one stop point, and return True if all ranks stop here."""
        with self._lock:
            self._finished += 1
            if not self._proposed:
                return False
        store = self._store()
        if self._last is None:
            keys = [f"finished/{rank}" for rank in range(self._world)]
            agreed = wait_until(lambda: store.check(keys), _AGREE_S, _POLL_S)
            last = max(int(store.get(key)) for key in keys) + 1 if agreed else _NEVER
            self._last = int(store.compare_set("last", "", str(last)))  # The first decision binds all ranks.
        if self._finished != self._last:
            return False
        # The driver expects the ranks of a healthy cell to fail together.
        store.add("stopped", 1)
        wait_until(lambda: store.add("stopped", 0) == self._world, self._timeout_s, _POLL_S)
        return True


def count_stop_points(args: Any, micro_batches: Sequence[int]) -> int:
    """Return about how many times a cell can abandon a rollout's training, or 0 if its schedule cannot be interrupted.

    These stop points are evenly spaced. See `stop_points`.

    Args:
        args: Megatron's options.
        micro_batches: The number of micro-batches per rank in each step.
    """
    irregular = ("virtual_pipeline_model_parallel_size", *_IRREGULAR_SCHEDULES)
    if any(getattr(args, name, None) for name in irregular):
        return 0
    # A pipeline that is filling or draining cannot stop.
    return sum(micro_batches) // getattr(args, "pipeline_model_parallel_size", 1)


@contextmanager
def stop_points(reached: Callable[[bool], None]) -> Iterator[None]:
    """Call `reached(forward_only)` wherever all ranks of a cell can leave Megatron's schedule by raising an exception.

    All ranks pass the same number of points. If they all raise at the same one, no send or collective is left unmatched.
    Without pipeline parallelism, a point follows each forward pass. In the 1F1B schedule, a point follows the forward
    pass of each steady-state iteration that all stages have. Other schedules can be left only before they begin.
    """
    from megatron.core import parallel_state as mpu
    from megatron.core.pipeline_parallel import schedules
    from megatron.core.utils import get_model_config

    def run(schedule: Original, *, forward_step_func: Callable[..., Any], **options: Any) -> Any:
        """Abandon a lost step at the next stop point."""
        chunks = options["model"] if isinstance(options["model"], list) else [options["model"]]
        config, forward_only = get_model_config(chunks[0]), options.get("forward_only", False)
        stages, stage = mpu.get_pipeline_model_parallel_world_size(), mpu.get_pipeline_model_parallel_rank()
        irregular = len(chunks) > 1 or any(getattr(config, name, False) for name in _IRREGULAR_SCHEDULES)
        points = range(0) if irregular else range(stages - 1 - stage, options["num_microbatches"] - stage)
        micro_batches = itertools.count()

        def forward_step(*args: Any, **kwargs: Any) -> Any:
            output = forward_step_func(*args, **kwargs)
            if next(micro_batches) in points:
                reached(forward_only)
            return output

        if irregular or stages > 1:
            reached(forward_only)
        try:
            return schedule(forward_step_func=forward_step, **options)
        except Exception as error:
            # This frees the activations. It also closes the schedule's `no_sync` context, which would otherwise turn
            # gradient reductions back on whenever the traceback is collected, possibly during the next attempt.
            traceback.clear_frames(error.__traceback__)
            raise

    params = "forward_step_func", "model", "num_microbatches", "forward_only"
    with ExitStack() as patches:
        for name in _SCHEDULES:
            wrapper_of(schedules, name, params=params, until=patches)(run)
        yield
