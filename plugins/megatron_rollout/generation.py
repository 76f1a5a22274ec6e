"""`Generation`, the driver's handle to all rollout cells.

Each rank tracks the state of its own engine and ignores a command that is already in effect, so lifecycle calls are
idempotent. The driver tracks only the requested state and which cells hold the current weights.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, wait
from enum import Enum
from typing import Any, NamedTuple

from megatron_rollout.config.rollout import RolloutConfig, rollout_spec
from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.driver.cell import MakeActors, RolloutCell
from megatron_rollout.driver.dispatch import Dispatcher, Router, StaticRouter
from megatron_rollout.runtime.ray_utils import forbid_automatic_start, get
from megatron_rollout.runtime.threads import Threads
from megatron_rollout.types import GenerationOutput, GenerationRequest, check_version

#: Memory tags, as in SGLang. Resuming only "weights" does not wake an engine.
TAGS = ("weights", "kv_cache", "cuda_graph")
#: Seconds between two calls of `while_waiting`.
_POLL_S = 0.5


class State(Enum):
    AWAKE = "awake"
    CREATED = "created"
    PAUSED = "paused"
    SUSPENDED = "suspended"
    ASLEEP = "asleep"
    STALE = "stale"
    DEAD = "dead"
    SHUT_DOWN = "shut down"


_REMEDIES = {
    State.AWAKE: "retry the call",
    State.CREATED: "a refit has to load its weights first",
    State.PAUSED: "call continue_generation first",
    State.SUSPENDED: "call resume_after_refit first",
    State.ASLEEP: "call prepare_for_generation first",
    State.STALE: "a refit has to succeed first",
    State.SHUT_DOWN: "create a new Generation",
}


class CellState(NamedTuple):
    """The state of one cell. `version` is its weight version, or None if it lacks the current weights for `reason`."""

    state: State
    version: int | None = None
    reason: str = ""

    def __str__(self) -> str:
        return f"{self.state.name} ({self.reason})" if self.reason else self.state.name


class IllegalState(RuntimeError):
    """The call is not allowed in the current state. The message names a cell, its state and the remedy."""


class GenerationFailed(RuntimeError):
    """More samples failed than `max_failed_fraction` allows. The message describes the first failure."""


class Generation:
    """Generate on rollout cells. Each cell is one replica of TP x PP ranks with one engine and one leader rank.

    Every wait is bounded by `config.timeouts`. A cell that fails during a call is marked dead, and the call continues
    with the other cells. The call raises only if no cell is left and none can be replaced. If a cell fails to start,
    the constructor shuts all cells down and raises that cell's error.

    Args:
        config: The number of cells, their parallel layout and the engine settings.
        make_actors: Returns the `RolloutWorker` actors for a cell index, one per rank, with the leader first. With
            `config.colocate` these are the trainer cell's actors, which are already running.
        hf_checkpoint: Directory of a Hugging Face checkpoint.
        seed: The seed of the run.
        ports: Reserved HTTP ports by cell index.
        keep_partial: Resume the samples of a failed cell from their last received token instead of their prompt.
    """

    def __init__(
        self,
        config: RolloutConfig,
        make_actors: MakeActors,
        *,
        hf_checkpoint: str,
        seed: int = 1,
        ports: Mapping[int, int] | None = None,
        keep_partial: bool = False,
    ) -> None:
        self.config, self.spec = config, rollout_spec(config, hf_checkpoint)
        self.seed = seed
        self.newest_version = 0  # The latest weight version of the run. It never decreases.
        #: Called about twice per second while `run` waits. The rollout fleet uses it to replace dead cells.
        self.while_waiting: Callable[[], None] = lambda: None
        self._ports = dict(ports or {})
        self._requested = State.CREATED  # The state requested for all cells.
        self._paused = False
        self.cells = {index: RolloutCell(index, make_actors(index)) for index in range(config.num_cells)}
        forbid_automatic_start()
        try:
            if not config.colocate:
                self._start_cells()
            self.dispatcher = Dispatcher(self.cells.values(), self._router(), keep_partial=keep_partial)
            if self.spec.load_weights:
                for cell in self.cells.values():
                    cell.version, cell.reason = 0, ""
                self.prepare_for_generation()
            else:
                self.dispatcher.router.up.clear()
        except BaseException:
            self.shutdown()
            raise

    def _start_cells(self) -> None:
        """Start all cells in parallel, wait for all of them, and raise the first failure."""
        timeout_s = self.config.timeouts.start_s
        with Threads(len(self.cells)) as pool:
            list(pool.map(lambda cell: cell.start(self.spec, timeout_s=timeout_s, seed=self.seed), self.cells.values()))

    def _router(self) -> Router | StaticRouter:
        engine = self.spec.engine
        if engine.deterministic:
            return StaticRouter(self.cells)
        return Router(
            self.cells,
            # Send 25% more than an engine runs at once, so that it never waits for the driver between steps.
            max_in_flight=max(1, engine.max_requests * 5 // 4),
            # Prompt affinity only pays off with a prefix cache.
            max_imbalance_tokens=8192 if engine.prefix_caching else 0,
        )

    # -- samples --------------------------------------------------------------------------------------------------

    def run(
        self,
        requests: Sequence[GenerationRequest],
        *,
        timeout_s: float | None = None,
        on_output: Callable[[GenerationOutput], None] | None = None,
    ) -> list[GenerationOutput]:
        """Generate a response for each request, and block until all have finished.

        Args:
            requests: The samples to generate, each with a unique `request_id`.
            timeout_s: The default is `config.timeouts.generate_s`.
            on_output: Called in this thread with each output as it completes.

        Returns:
            One output per request, in order. A failed sample has the finish reason "error" (see `check_failures`).

        Raises:
            IllegalState: No cell is serving.
            TimeoutError: The timeout has passed. The unfinished samples are aborted.
        """
        if not requests:
            return []
        self.check_generate()
        outputs = self.dispatcher.submit(requests)
        limit = self.config.timeouts.generate_s if timeout_s is None else timeout_s
        end = time.monotonic() + limit
        until = ALL_COMPLETED if on_output is None else FIRST_COMPLETED
        pending = set(outputs)
        try:
            while pending:
                done, pending = wait(pending, max(0.0, min(_POLL_S, end - time.monotonic())), until)
                if on_output is not None:
                    for output in done:
                        on_output(output.result())
                if pending and time.monotonic() >= end:
                    raise TimeoutError(f"{len(pending)} of {len(requests)} samples not done in {limit:g} s")
                if pending:
                    self.while_waiting()
        except BaseException:
            self.dispatcher.abort(request.request_id for request in requests)
            raise
        return [output.result() for output in outputs]

    def check_failures(self, outputs: Sequence[GenerationOutput]) -> None:
        """Raise GenerationFailed if more than `max_failed_fraction` of `outputs` are errors."""
        failed = [(i, o) for i, o in enumerate(outputs) if o.finish_reason == "error"]
        allowed = self.config.max_failed_fraction
        if len(failed) > allowed * len(outputs):
            raise GenerationFailed(
                f"{len(failed)} of {len(outputs)} samples failed (--max-failed-fraction {allowed}); "
                f"the first: {describe_failure(*failed[0])}"
            )

    def check_generate(self) -> None:
        """Raise IllegalState if no cell is serving and none is being replaced."""
        serves = any(state.state is State.AWAKE for state in self.states.values())
        if not serves and not self.dispatcher.may_recover():
            self._raise_illegal_state("generate")

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def prepare_for_generation(self, tags: Sequence[str] | None = None) -> bool:
        """Start or wake the engines, and return True.

        Args:
            tags: A subset of `TAGS`. `["weights"]` only reallocates the weight memory, so that a refit can fill it.

        Raises:
            ValueError: A tag is unknown.
            IllegalState: No cell has received weights yet.
        """
        if unknown := set(tags or ()) - set(TAGS):
            raise ValueError(f"unknown tags {sorted(unknown)}; choose among {list(TAGS)}")
        if tags and set(tags) == {"weights"}:
            if self._requested is State.ASLEEP:
                self._everywhere("resume_memory", tags=("weights",))
            return True
        if self._requested is State.CREATED and all(cell.version is None for cell in self._living.values()):
            self._raise_illegal_state("prepare_for_generation")
        self._serve()
        if self._paused:
            self.continue_generation()
        return True

    def finish_generation(self, release_gpu: bool = True) -> bool:
        """End a generation phase, and return True.

        Colocated cells release their GPU memory for training, unless `release_gpu` is False. Dedicated cells only drop
        their prefix cache.
        """
        if not self.config.colocate:
            self._everywhere("drop_prefix_cache")
        elif release_gpu:
            self._requested = State.ASLEEP
            self._everywhere("release_memory")
        return True

    def pause_generation(self) -> None:
        """Pause the engines until `continue_generation`. Requests stay queued."""
        self._paused = True
        self._everywhere("pause")

    def continue_generation(self) -> None:
        """Resume the engines after `pause_generation`."""
        self._everywhere("resume")
        self._paused = False

    def suspend_for_refit(self) -> None:
        """Stop the engines between two steps, until `resume_after_refit`.

        Running requests wait, and `kv_cache_management_mode` decides what happens to their KV cache.
        """
        if self._requested is State.AWAKE:
            self._requested = State.SUSPENDED
            self._everywhere("suspend")

    def resume_after_refit(self) -> None:
        """Resume serving, including suspended requests. Cells that just got their first weights start their engines."""
        if self._requested is not State.ASLEEP:
            self._serve()

    def shutdown(self) -> bool:
        """Kill all cells, wait for their processes to exit, and return True. Colocated trainers keep running."""
        if (dispatcher := getattr(self, "dispatcher", None)) is not None:
            dispatcher.close()
            dispatcher.fail_all("the generation was shut down")
            self._requested = State.SHUT_DOWN
        cells, self.cells = self.cells, {}
        if not self.config.colocate:
            for cell in cells.values():
                cell.kill(self.config.timeouts.shutdown_s)
        return True

    def __del__(self) -> None:
        """Shut down if the caller did not. At the interpreter's exit, Ray has already ended the actors."""
        if getattr(self, "cells", None) and not sys.is_finalizing():
            self.shutdown()

    # -- weights --------------------------------------------------------------------------------------------------

    def next_version(self, version: int | None = None) -> int:
        """Reserve and return the version of the next weights: `version`, or by default the latest plus one.

        Raises:
            ValueError: `version` is older than the latest version.
        """
        if version is None:
            version = self.newest_version + 1
        check_version(version, self.newest_version)
        self.newest_version = version
        return version

    def refitted(self, cell: RolloutCell, version: int) -> None:
        """Record that `cell` holds weight `version`, and route requests to it once generation is active.

        The call has no effect if `cell` has died or has been replaced since the refit began.
        """
        if not self._lives(cell):
            return
        self.newest_version = max(self.newest_version, version)
        cell.version, cell.reason = version, ""
        if self._requested is State.CREATED:
            self._requested = State.AWAKE
        if self._requested is State.AWAKE:
            self._each(self._take_requests, [cell])

    def refit_failed(self, cell: RolloutCell, cause: str, *, version: int) -> None:
        """Record that `cell` missed weight `version`, without blocking. It gets no requests until a refit succeeds."""
        if not self._lives(cell):
            return
        cell.version, cell.reason = None, cause
        self.dispatcher.cell_down(cell.index, f"refit failed: {cause}")
        if self.config.expose_http:
            cell.leader.expect_version.remote(version)

    # -- cells ----------------------------------------------------------------------------------------------------

    @property
    def live_cells(self) -> list[int]:
        """The indices of the cells that currently receive requests."""
        return sorted(self.dispatcher.router.up)

    @property
    def states(self) -> dict[int, CellState]:
        return {cell.index: self._state(cell) for cell in list(self.cells.values())}

    def _state(self, cell: RolloutCell) -> CellState:
        if not self._lives(cell):
            return CellState(State.DEAD)
        state = State.PAUSED if self._paused and self._requested is State.AWAKE else self._requested
        if cell.version is None and state not in (State.CREATED, State.ASLEEP):
            state = State.STALE
        return CellState(state, cell.version, cell.reason)

    @property
    def dp_openai_server_base_urls(self) -> list[str]:
        """The `http://host:port/v1` URLs of the running HTTP servers, in cell order."""
        return [cell.url for _, cell in sorted(self._living.items()) if cell.url]

    def call_all(
        self, command: str, /, *, cells: Sequence[int] | None = None, deadline_s: float | None = None, **kw: Any
    ) -> dict[int, Any]:
        """Run a `RolloutRank` command on several cells in parallel.

        Args:
            cells: Cell indices. The default is `live_cells`.
            deadline_s: Timeout in seconds. The default is `config.timeouts.lifecycle_s`.
            **kw: The command's arguments.

        Returns:
            The result, or the exception that was raised, for each cell index.
        """
        chosen = self.live_cells if cells is None else list(cells)
        timeout_s = deadline_s or self.config.timeouts.lifecycle_s
        return _in_parallel(lambda index: self.cells[index].call(command, deadline_s=timeout_s, **kw), chosen)

    def replace(self, index: int, actors: Sequence[Any], *, pids: Sequence[int] = ()) -> RolloutCell:
        """Register a replacement for a cell, and return its handle. It receives requests after its first refit.

        `actors` are already running, with the leader first, and `pids` belong to those on this machine.
        """
        self.cells[index] = cell = RolloutCell(index, actors)
        cell.pids = list(pids)
        self.dispatcher.attach(cell)
        return cell

    def remove(self, index: int) -> None:
        """Unregister a dead cell. The caller is responsible for killing its processes."""
        self.cells.pop(index, None)

    def _lives(self, cell: RolloutCell) -> bool:
        return self.dispatcher.cells.get(cell.index) is cell

    @property
    def _living(self) -> dict[int, RolloutCell]:
        return {cell.index: cell for cell in list(self.cells.values()) if self._lives(cell)}

    def _raise_illegal_state(self, operation: str) -> None:
        """Raise IllegalState, unless all cells are dead, which the dispatcher reports instead."""
        if self._requested is State.SHUT_DOWN:
            raise IllegalState(f"the servers are SHUT_DOWN: {operation} is not allowed")
        for index, state in self.states.items():
            if state.state is not State.DEAD:
                raise IllegalState(f"server {index} is {state}: {operation} is not allowed; {_REMEDIES[state.state]}")

    def _serve(self) -> None:
        """Wake every engine, and route requests to the cells that hold the current weights."""
        self._everywhere("resume_memory", deadline_s=self.config.timeouts.start_s)  # May capture CUDA graphs.
        self._each(self._take_requests, [cell for cell in self._living.values() if cell.version is not None])
        self._requested = State.AWAKE

    def _everywhere(self, command: str, *, deadline_s: float | None = None, **arguments: Any) -> None:
        timeout_s = deadline_s or self.config.timeouts.lifecycle_s
        self._each(lambda cell: cell.call(command, deadline_s=timeout_s, **arguments), list(self._living.values()))

    def _each(self, action: Callable[[RolloutCell], Any], cells: Sequence[RolloutCell]) -> None:
        """Run `action` on `cells` in parallel. A cell that raises is marked dead, because its ranks may have diverged."""
        if self._requested is State.SHUT_DOWN:
            self._raise_illegal_state("the call")
        outcomes = _in_parallel(action, cells)
        failures = [(cell, outcome) for cell, outcome in outcomes.items() if isinstance(outcome, Exception)]
        for cell, error in failures:
            self.dispatcher.cell_died(cell, f"{type(error).__name__}: {error}")
        if failures and not self._living and not self.dispatcher.may_recover():
            raise failures[0][1]

    def _frontend_settings(self) -> FrontendSettings:
        # NeMo RL's trainer repeats top-k and top-p on its own logits, in its own order.
        return FrontendSettings(host=self.config.host, token=self.config.token, openai_as_sglang=False)

    def _take_requests(self, cell: RolloutCell) -> None:
        if self.config.expose_http and not cell.url:
            # A replacement reuses the port that was reserved for its cell index.
            call = cell.leader.serve_http.remote(self._frontend_settings(), port=self._ports.get(cell.index, 0))
            cell.url = f"{get([call], self.config.timeouts.lifecycle_s)[0]}/v1"
        self.dispatcher.cell_up(cell.index)


def describe_failure(index: int, output: GenerationOutput) -> str:
    where = f" on server {output.cell}" if output.cell is not None else ""
    return f"sample {index} ({output.request_id}){where}: {output.error}"


def _in_parallel[T](action: Callable[[T], Any], items: Sequence[T]) -> dict[T, Any]:
    """Run `action` on all items in parallel, and return the result or exception for each item."""
    with Threads(max(1, len(items))) as pool:
        futures = {item: pool.submit(action, item) for item in items}
        return {item: future.exception() or future.result() for item, future in futures.items()}
