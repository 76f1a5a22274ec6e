"""One clock for the start of a launch, from the moment that it has its GPUs until `Run.has_begun`.

The frameworks wait without a timeout for their first servers, their dataset and much else. The driver's main thread may
then be blocked in native code, so the clock's own thread ends the launch.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable, Collection
from typing import Any

from megatron_rollout.patches import require
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import live_nodes
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.frameworks.driver.run import Run

_POLL_S = 1.0
#: The clock allows this multiple of --cell-start-timeout. A cell's or a server's own timeout thus comes first, which can
#: name the node, and may let the run begin without it.
_ALLOWANCE = 1.1


class StartHangs(TimeoutError):
    """The start of a launch on these `nodes` makes no progress. A note has the stacks."""

    nodes: Collection[str] = ()


class StartClock:
    """Ends a launch that logs no event for too long in its start. It also knows on which nodes the launch began."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the launch, as a new process would."""
        self._nodes: set[str] = set()
        self._stopped = threading.Event()
        #: The clock's thread holds this from the expiry until the process ends.
        self._ending = threading.RLock()

    def watch(self, group: Any, timeout_s: float, end_launch: Callable[[Exception], None]) -> None:
        """Start the clock as soon as Ray has placed the launch's placement `group`.

        Args:
            end_launch: Called on the clock's thread with a `StartHangs`. It must end or replace the process.
        """
        threading.Thread(target=self._run, args=(group, timeout_s, end_launch), name="start-clock", daemon=True).start()

    def stop(self) -> None:
        """Stop the clock, because the script has ended. If it has already expired, wait for it to end the process."""
        with self._ending:
            self._stopped.set()

    def has_lost_node(self) -> bool:
        """Return whether a node on which the launch began has died."""
        return bool(self._nodes) and ray.is_initialized() and not self._nodes <= live_nodes().keys()

    def _run(self, group: Any, timeout_s: float, end_launch: Callable[[Exception], None]) -> None:
        while (table := ray.util.placement_group_table(group))["state"] != "CREATED":
            if self._stopped.wait(_POLL_S):
                return
        self._nodes = set(table["bundles_to_node_id"].values())
        silent = Stopwatch(_POLL_S)
        run = None
        while silent.read() < _ALLOWANCE * timeout_s:
            if self._stopped.wait(_POLL_S) or (Run.current and Run.current.has_begun):
                return
            if Run.current and run is None:  # It has just logged `run_started`.
                run = Run.current
                run.log.listeners.append(lambda event: silent.restart())
                silent.restart()
        with self._ending:
            if not self._stopped.is_set():
                end_launch(self._error(silent.read(), timeout_s))

    def _error(self, silent_s: float, timeout_s: float) -> StartHangs:
        error = StartHangs(
            f"it has logged no event for {silent_s:.0f} s; if this start is only slow, raise --cell-start-timeout "
            f"{timeout_s:g}"
        )
        error.nodes = self._nodes
        error.add_note(_stacks())
        return error


def _stacks() -> str:
    """Return the stacks of this process's threads, and those of the job's actors and servers that offer them."""
    threads, frames = threading.enumerate(), sys._current_frames()  # The main thread is the first.
    own = [f"driver, {one.name}:\n{''.join(traceback.format_stack(frames.get(one.ident or 0)))}" for one in threads]
    actors = require("ray._private.state", "actors", reason="Only Ray's tables list the actors of a start that hangs.")
    job = ray.get_runtime_context().get_job_id()
    live = [info for info in actors(actor_state_name="ALIVE").values() if info["JobID"] == job]
    others = stacks_of([("", info["Pid"]) for info in live], [info["Address"]["NodeID"] for info in live], "actor")
    return "\n".join([*own, others])


#: The clock of this process's launch.
start_clock = StartClock()
